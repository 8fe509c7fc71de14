"""What `rdzv.rescue_point()` writes: a dictionary, or the file of `State.save`."""

from __future__ import annotations

import dataclasses
import operator
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeAlias

import torch
from torch.nn import Module, ModuleDict

from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker.drivers.script_checkpoint import checks
from rdzv.rescue.worker.drivers.script_checkpoint.continuation import PointCounters, position_in
from rdzv.rescue.worker.files.writer import Contents
from rdzv.state import exchange, modules, tensors
from rdzv.state.changes import Probe
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange, RankStates
from rdzv.state.modules import ModuleTensors
from rdzv.state.snapshot import Source
from rdzv.state.values import is_optimizer, read_content, snapshot

Offer: TypeAlias = tuple[Probe, Callable[[], Contents]]


class Format:
    """The values of a rescue point, as a dictionary."""

    obstacle = ""

    def __init__(self, state: Any, values: dict[str, Any]) -> None:
        self._state, self._values = state, self._values_of(state, values)
        self._modules = {name: ModuleTensors(it) for name, it in self._values.items() if isinstance(it, Module)}
        self.optimizers = [it for it in self._values.values() if is_optimizer(it)]
        self._rank = exchange.rank()  # a script may destroy its group before the rescue
        updated = set(map(id, modules.optimized(self.optimizers)))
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
        models = {name: it for name, it in now.items() if isinstance(it, Module)}
        if models != {name: it.module for name, it in self._modules.items()}:
            return False
        self._values = now
        return True

    def counters(self, values: dict[str, Any]) -> PointCounters:
        return position_in(self._values | values)

    def position(self) -> object:
        """Return what the script could know its step by. None: its own code does not choose that."""
        values = (it for it in self._values.values() if not isinstance(it, Module) and not _belongs_to_optimizer(it))
        return _integers([it.state_dict() if hasattr(it, "state_dict") else it for it in values])

    def in_the_way(self, target: Path) -> str:
        """Return what a rescue would destroy at this path. Empty: nothing but an earlier checkpoint."""
        return f"{target} is a folder, and its rescue is a file" if target.is_dir() else ""

    def rank_state(self, with_buffers: bool) -> dict[str, Any]:
        """Return the small state of this rank, just before an update."""
        names = self._trained if with_buffers else ()
        return {"buffers": {name: tensors.pack(self._modules[name].buffers(small=True)) for name in names}}

    def offers(self, table: RankStates, ranks: Exchange, *, is_early: bool) -> Iterator[Offer]:
        """Yield what a rescue would save now. Raises Refused."""
        probe, read = self._snapshot(table, is_early=is_early)
        yield probe, lambda: Contents({"": (saved := read())}, self._finite(saved))

    def _values_of(self, state: Any, values: dict[str, Any]) -> dict[str, Any]:
        return values

    def _snapshot(self, table: RankStates, *, is_early: bool) -> tuple[Probe, Callable[[], dict[str, Any]]]:
        """Copy the small state. Return a probe of the large one, and a function that joins them."""
        values, models = self._values, self._modules
        try:
            small = {name: self._small(name, it) for name, it in values.items()}
        except Exception as error:
            raise Refused(f"a value of rdzv.rescue_point() cannot be copied ({error!r})") from error
        rest = [small[name] for name in small if name not in models]
        others = [it for it in tensors.leaves(rest) if not tensors.is_small(it)]
        whole = self.model.buffers(small=False).values() if is_early else ()

        def read() -> dict[str, Any]:
            saved = dict(small)
            for name, value in values.items():
                if name in models:
                    buffers = _of_rank_0(name, table, self._rank, small[name])
                    saved[name] = _with_buffers(value.state_dict(), models[name], buffers)
                elif is_optimizer(value):
                    saved[name] = modules.state_of(value, small[name])
            return saved

        return checks.probe_of(models.values(), others, whole), read

    def _small(self, name: str, value: Any) -> Any:
        if (module := self._modules.get(name)) is not None:
            return tensors.pack(module.buffers(small=True))
        if is_optimizer(value):
            return modules.settings_of(value)
        return snapshot(value.state_dict() if hasattr(value, "state_dict") else self._plain(value))

    def _plain(self, value: Any) -> Any:
        return value

    def _finite(self, saved: dict[str, Any]) -> list[Any]:
        optimizers = [saved[name] for name, it in self._values.items() if is_optimizer(it)]
        return [list(self.model.parameters.values()), optimizers]


class OfState(Format):
    """The file of `State.save`."""

    def __init__(self, state: Any, values: dict[str, Any], source: Source) -> None:
        self._source = source
        super().__init__(state, values)
        self._at_update: dict[str, bytes] = {}
        self.obstacle = source.obstacle() or self.obstacle

    def position(self) -> object:
        return None

    def rank_state(self, with_buffers: bool) -> dict[str, Any]:
        self._at_update = self._source.rank_state()
        return super().rank_state(with_buffers) | {"copy": self._at_update}

    def offers(self, table: RankStates, ranks: Exchange, *, is_early: bool) -> Iterator[Offer]:
        """A script may change the values of its rank after the update, so they are exchanged again. If they have not
        changed here, a peer that dies before that has not changed them either."""
        probe, read = self._snapshot(table, is_early=is_early)
        copy, file_of = self._source.rank_state(), self._source.record()

        def offer(copies: Callable[[], list[Any]]) -> Offer:
            def file() -> Contents:
                saved = read()
                finite = self._finite(saved)
                return Contents({"": file_of(saved, copies())}, finite)

            return probe, file

        if copy == self._at_update:
            yield offer(lambda: [it["copy"] for it in table])
        again = ranks.gather(lambda _: copy)
        yield offer(lambda: list(again))

    def _values_of(self, state: Any, values: dict[str, Any]) -> dict[str, Any]:
        return self._source.shared_state()

    def _plain(self, value: Any) -> Any:
        return read_content(value)


def _belongs_to_optimizer(value: Any) -> bool:
    """Return whether this is an optimizer, a scheduler or a gradient scaler. They count steps, but no script asks."""
    return is_optimizer(value) or hasattr(value, "optimizer") or hasattr(value, "get_scale")


def _integers(value: Any) -> list[int]:
    if isinstance(value, dict | list | tuple):
        return [it for item in (value.values() if isinstance(value, dict) else value) for it in _integers(item)]
    with suppress(TypeError, RuntimeError):
        return [operator.index(value)]
    has_fields = dataclasses.is_dataclass(value) and hasattr(value, "__dict__")
    return _integers(list(vars(value).values())) if has_fields else []


def _of_rank_0(name: str, table: RankStates, rank: int, packed: Any) -> dict[str, torch.Tensor]:
    """Return the buffers of a module at the rescue point, at which this rank had `packed`.

    DDP gives those of rank 0 to all. The table has them from before the last update, so it does not count for a module
    whose buffers have changed since, like those of an average.
    """
    mine, first = (table[it]["buffers"].get(name) for it in (rank, 0))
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
