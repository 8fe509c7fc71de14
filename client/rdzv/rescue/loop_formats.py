"""What `rdzv.rescue_point()` writes: a dictionary, the file of `State.save`, or a folder of Accelerate.

The last needs the private names in `PRIVATE`.
"""

from __future__ import annotations

import dataclasses
import operator
import random
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeAlias

import torch
from torch.nn import Module, ModuleDict

from rdzv.inprocess import contents, default_generators, own, saving
from rdzv.inprocess.state import State, tracker_of
from rdzv.rescue import tensors
from rdzv.rescue.exchange import Exchange, Table
from rdzv.rescue.folder import Refused
from rdzv.rescue.tensors import ModuleTensors, Probe
from rdzv.rescue.writing import Contents
from rendezvousd.common.text import listed

PRIVATE = ("_models", "_optimizers", "_schedulers", "_dataloaders", "_custom_objects", "_save_model_state_pre_hook")
TESTED_MAJOR = 1  # of Accelerate
_OF_ACCELERATE = re.compile(
    r"(model|pytorch_model|optimizer|scheduler|sampler|dl_state_dict|custom_checkpoint|scaler|random_states)"
    r"(_\d+)?\.(bin|safetensors|pkl|pt)"
)

Offer: TypeAlias = tuple[Probe, Callable[[], Contents]]


class Format:
    """The values of a rescue point, as a dictionary."""

    obstacle = ""

    def __init__(self, state: Any, values: dict[str, Any]) -> None:
        self._state, self._values = state, self._values_of(state, values)
        self._modules = {name: ModuleTensors(it) for name, it in self._values.items() if isinstance(it, Module)}
        self.optimizers = [it for it in self._values.values() if contents.is_optimizer(it)]
        updated = {
            id(it) for optimizer in self.optimizers for group in optimizer.param_groups for it in group["params"]
        }
        self._trained = [name for name, it in self._modules.items() if updated & set(map(id, it.parameters.values()))]
        whole = ModuleDict({str(at): it.module for at, it in enumerate(self._modules.values())})
        self.model = ModuleTensors(whole)
        if not self._modules:
            self.obstacle = "rdzv.rescue_point() needs the model itself, and not its state_dict()"
        if any(type(it).__module__.startswith("deepspeed.runtime") for it in self._values.values()):
            self.obstacle = "DeepSpeed keeps the state of its optimizer"

    def take(self, state: Any, values: dict[str, Any]) -> bool:
        """Take the values of the next rescue point. Return False if the script has gone on to another model."""
        if state is not self._state:
            return False
        now = self._values_of(state, values)
        modules = {name: it for name, it in now.items() if isinstance(it, Module)}
        if modules != {name: it.module for name, it in self._modules.items()}:
            return False
        self._values = now
        return True

    def step(self, state: Any, values: dict[str, Any]) -> int | None:
        step: Any = values.get("step", state.step if isinstance(state, State) else None)
        with suppress(TypeError):
            return max(0, operator.index(step))
        return None

    def position(self) -> object:
        """Return what the script could know its step by. None: its own code does not choose that."""
        values = (it for it in self._values.values() if not isinstance(it, Module) and not _belongs_to_optimizer(it))
        return _integers([it.state_dict() if hasattr(it, "state_dict") else it for it in values])

    def in_the_way(self, target: Path) -> str:
        """Return what a rescue would destroy at this path. Empty: nothing but an earlier checkpoint."""
        return f"{target} is a folder, and its rescue is a file" if target.is_dir() else ""

    def read_own(self) -> dict[str, Any]:
        """Return the small state of this rank, just before an update."""
        return {"buffers": {name: tensors.pack(self._modules[name].buffers(small=True)) for name in self._trained}}

    def points(self, table: Table, ranks: Exchange, *, is_early: bool) -> Iterator[Offer]:
        """Yield what a rescue would save now. Raises Refused."""
        probe, read = self._snapshot(table, is_early=is_early)
        yield probe, lambda: Contents({"": (saved := read())}, self._finite(saved))

    def _values_of(self, state: Any, values: dict[str, Any]) -> dict[str, Any]:
        return values

    def _snapshot(self, table: Table, *, is_early: bool) -> tuple[Probe, Callable[[], dict[str, Any]]]:
        """Copy the small state. Return a probe of the large one, and a function that joins them."""
        values, modules = self._values, self._modules
        try:
            small = {name: self._small(name, it) for name, it in values.items()}
        except Exception as error:
            raise Refused(f"a value of rdzv.rescue_point() cannot be copied ({error!r})") from error
        probed = [it for module in modules.values() for it in module.probed()]
        for name in small.keys() - modules.keys():
            probed += tensors.spread([it for it in tensors.leaves(small[name]) if not tensors.is_small(it)])
        whole = self.model.buffers(small=False).values() if is_early else ()

        def read() -> dict[str, Any]:
            saved = dict(small)
            for name, value in values.items():
                if name in modules:
                    buffers = _of_rank_0(name, table, small[name])
                    saved[name] = _with_buffers(value.state_dict(), modules[name], buffers)
                elif contents.is_optimizer(value):
                    saved[name] = tensors.state_of(value, small[name])
            return saved

        return Probe(probed, whole), read

    def _small(self, name: str, value: Any) -> Any:
        if (module := self._modules.get(name)) is not None:
            return tensors.pack(module.buffers(small=True))
        if contents.is_optimizer(value):
            return tensors.groups_of(value)
        return tensors.snapshot(value.state_dict() if hasattr(value, "state_dict") else self._plain(value))

    def _plain(self, value: Any) -> Any:
        return value

    def _finite(self, saved: dict[str, Any]) -> list[Any]:
        optimizers = [saved[name] for name, it in self._values.items() if contents.is_optimizer(it)]
        return [list(self.model.parameters.values()), optimizers]


class OfState(Format):
    """The file of `State.save`."""

    def __init__(self, state: Any, values: dict[str, Any]) -> None:
        super().__init__(state, values)
        self._at_update: dict[str, bytes] = {}
        if tracker_of(state).remade.names:
            self.obstacle = "its state has values of state.load()"

    def position(self) -> object:
        return None

    def read_own(self) -> dict[str, Any]:
        self._at_update = self._copy()
        return super().read_own() | {"copy": self._at_update}

    def points(self, table: Table, ranks: Exchange, *, is_early: bool) -> Iterator[Offer]:
        """A script may change the values of its rank after the update, so they are exchanged again. If they have not
        changed here, a peer that dies before that has not changed them either."""
        probe, read = self._snapshot(table, is_early=is_early)
        copy = self._copy()

        def offer(copies: Callable[[], list[Any]]) -> Offer:
            def file() -> Contents:
                saved = read()
                finite = self._finite(saved)
                return Contents({"": saving.file_of(tracker_of(self._state), saved, copies())}, finite)

            return probe, file

        if copy == self._at_update:
            yield offer(lambda: [it["copy"] for it in table.rows()])
        yield offer(ranks(lambda: copy).rows)

    def _values_of(self, state: Any, values: dict[str, Any]) -> dict[str, Any]:
        if tracker_of(state).undo is not None:
            raise RuntimeError("rdzv.rescue_point() is called inside world.step(): call it between two steps")
        return tracker_of(state).shared()

    def _copy(self) -> dict[str, bytes]:
        return tracker_of(self._state).own.read() | own.random_items(default_generators.read(), None)

    def _plain(self, value: Any) -> Any:
        return contents.read(value)


class OfAccelerator(Format):
    """The folder of `Accelerator.save_state`."""

    def __init__(self, state: Any, values: dict[str, Any]) -> None:
        version = sys.modules["accelerate"].__version__
        self._is_tested = int(version.partition(".")[0]) == TESTED_MAJOR and all(hasattr(state, it) for it in PRIVATE)
        super().__init__(state, values)
        if not self._is_tested:
            self.obstacle = f"Accelerate {version} is not tested, only version {TESTED_MAJOR}"
        elif state.distributed_type.value not in ("NO", "MULTI_CPU", "MULTI_GPU"):
            self.obstacle = f"Accelerate runs it with {state.distributed_type.value}, and not with DDP"
        elif state._save_model_state_pre_hook:
            self.obstacle = "a hook of save_state() writes its own files"

    def position(self) -> object:
        return None

    def in_the_way(self, target: Path) -> str:
        others = sorted(it.name for it in target.glob("*") if not _OF_ACCELERATE.fullmatch(it.name))
        return f"{target} has more than the files of save_state(): {listed(others)}" if others else ""

    def read_own(self) -> dict[str, Any]:
        import numpy  # Accelerate needs it

        states = {
            "random_state": random.getstate(),
            "numpy_random_seed": numpy.random.get_state(),
            "torch_manual_seed": torch.get_rng_state(),
        }
        on_gpu = {"torch_cuda_manual_seed": torch.cuda.get_rng_state_all()} if torch.cuda.is_available() else {}
        return super().read_own() | {"random": states | on_gpu}

    def points(self, table: Table, ranks: Exchange, *, is_early: bool) -> Iterator[Offer]:
        (probe, read), step = self._snapshot(table, is_early=is_early), {"step": self._state.step}

        def folder() -> Contents:
            saved = read()
            of_ranks = {f"random_states_{rank}.pkl": step | it["random"] for rank, it in enumerate(table.rows())}
            return Contents(saved | of_ranks, self._finite(saved))

        yield probe, folder

    def _values_of(self, state: Any, values: dict[str, Any]) -> dict[str, Any]:
        """Return the objects by the names of their files."""
        if not self._is_tested:
            return {}
        loaders = [it if getattr(it, "use_stateful_dataloader", False) else None for it in state._dataloaders]
        kinds = {
            "pytorch_model": state._models,
            "optimizer": state._optimizers,
            "scheduler": state._schedulers,
            "dl_state_dict": loaders,
        }
        files = {
            f"{kind}{f'_{at}' if at else ''}.bin": it for kind, all_ in kinds.items() for at, it in enumerate(all_)
        }
        files |= {f"custom_checkpoint_{at}.pkl": it for at, it in enumerate(state._custom_objects)}
        return {name: it for name, it in (files | {"scaler.pt": state.scaler}).items() if it is not None}


def format_of(state: Any, values: dict[str, Any]) -> Format:
    """Raises TypeError."""
    if state is None and values:
        return Format(state, values)
    is_accelerator = isinstance(state, getattr(sys.modules.get("accelerate"), "Accelerator", ()))
    if not (is_accelerator or isinstance(state, State)) or values.keys() - {"step"}:
        raise TypeError(
            "rdzv.rescue_point() needs values by name, or else an rdzv.State or an Accelerator after its path"
        )
    return OfAccelerator(state, values) if is_accelerator else OfState(state, values)


def _belongs_to_optimizer(value: Any) -> bool:
    """Return whether this is an optimizer, a scheduler or a gradient scaler. They count steps, but no script asks."""
    return contents.is_optimizer(value) or hasattr(value, "optimizer") or hasattr(value, "get_scale")


def _integers(value: Any) -> list[int]:
    if isinstance(value, dict | list | tuple):
        return [it for item in (value.values() if isinstance(value, dict) else value) for it in _integers(item)]
    with suppress(TypeError, RuntimeError):
        return [operator.index(value)]
    return (
        _integers(list(vars(value).values())) if dataclasses.is_dataclass(value) and hasattr(value, "__dict__") else []
    )


def _of_rank_0(name: str, table: Table, packed: Any) -> dict[str, torch.Tensor]:
    """Return the buffers of a module at the rescue point, at which this rank had `packed`.

    DDP gives those of rank 0 to all. The table has them from before the last update, so it does not count for a module
    whose buffers have changed since, like those of an average.
    """
    mine, first = (table.row(it)["buffers"].get(name) for it in (table.rank, 0))
    is_unchanged = mine is not None and all(
        tensors.fingerprint(then) == tensors.fingerprint(now) for (_, then), (_, now) in zip(mine, packed, strict=False)
    )
    return tensors.unpack(first if is_unchanged else packed)


def _with_buffers(state: dict[str, Any], module: ModuleTensors, buffers: dict[str, torch.Tensor]) -> dict[str, Any]:
    """Return a `state_dict()` with earlier values of its buffers. Wrappers rename the keys, so they are found by their
    memory."""
    present = module.buffers(small=True)
    earlier = {(it.data_ptr(), it.shape): buffers[name] for name, it in present.items() if name in buffers}
    for key, value in state.items():
        if isinstance(value, torch.Tensor) and value.layout == torch.strided:
            state[key] = earlier.get((value.data_ptr(), value.shape), value)
    return state
