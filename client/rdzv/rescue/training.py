"""One call of a trainer's `train()` or `fit()`: what its rescue has, and how the next round resumes from it.

A rescue has the weights after update N, and the position of the loop before step N. The next round makes step N again,
as a *blank step*: the saved state then overwrites all that the step has computed. So the framework's own loop does what
follows an update, such as an evaluation, a checkpoint or the end of an epoch. DDP also orders its buckets in that step,
on which the rounding of its sums depends.

    begin_step → begin_update → end_update → settle, after each group of hooks → seal, before an evaluation or a save

Hooks may change large state, like an average of the weights. It is saved as it was at the last `settle`, and put back
at each one up to there. After `seal` it must not change, or the repeated evaluation would see other values.
"""

from __future__ import annotations

import hashlib
import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import torch
from torch.nn import Module

from rdzv.inprocess import default_generators
from rdzv.rescue import exchange, link, resuming, tensors
from rdzv.rescue.attributes import Attributes
from rdzv.rescue.exchange import Exchange, Table
from rdzv.rescue.folder import HIDDEN, NOT_SHARED, Folder, Refused
from rdzv.rescue.replica import EARLY_STEPS, Point, Replica, obstacle_of
from rdzv.rescue.tensors import ModuleTensors, Probe
from rdzv.rescue.writing import Contents, reason
from rendezvousd.common.text import listed

TRAINER = "trainer"  # the name of this holder of attributes
_calls: Counter[Path] = Counter()  # of this process, by training


class Framework(Protocol):
    """What only a framework's own module knows."""

    def read_own(self) -> dict[str, Any]:
        """Return the small state of this rank, just before an update."""

    def put_own(self, own: dict[str, Any]) -> None: ...

    def read_more(self, mark: Any) -> dict[str, Any]:
        """Return what else a rescue has. The writer calls this, with the argument of `begin_step`. All ranks try it
        once."""

    def put_more(self, more: dict[str, Any]) -> None:
        """Called in the blank step, when all large state is as it was saved."""

    def stateful(self) -> Sequence[Any]:
        """Return the schedulers and the gradient scaler."""


@dataclass(frozen=True, kw_only=True)
class _Update:
    """The small state just after an update."""

    step: int
    mark: Any
    table: Table
    groups: list[dict[str, Any]]
    states: list[Any]  # of `Framework.stateful`
    made_at: float


class Training:
    """All ranks make the same calls on this object, from the training thread."""

    def __init__(self, output: str, model: Module, identity: object = None) -> None:
        """A script may train several times in one folder. These trainings are told apart by the shapes of their model,
        by `identity`, and then by their order."""
        shapes = [
            (tuple(it.shape), it.requires_grad) for it in model.parameters() if not torch.nn.parameter.is_lazy(it)
        ]
        stem = Path(os.path.abspath(output), HIDDEN, hashlib.sha256(repr((shapes, identity)).encode()).hexdigest()[:12])
        _calls[stem] += 1
        self.folder = Folder(stem.with_name(f"{stem.name}-{_calls[stem]}"))
        self.is_shared = False  # all nodes see the folder
        self.saved: dict[str, Any] | None = None  # the rescue that it resumes from, until it is restored
        self.is_blank = False  # from the beginning until the update of the blank step
        self._ranks = Exchange()
        self._replica: Replica | None = None
        self._mark: Any = None
        self._table: Table | None = None
        self._update: _Update | None = None
        self._settled: int | None = None  # calls of `settle` since the update; None: sealed
        self._last_settled = 0
        self._is_repeated = False  # the last update was that of the blank step, which is saved already
        self._lost: set[str] = set()
        self._uneven: set[str] = set()  # large state that differs between the ranks
        self._is_final = self._has_final = False  # it has ended; and the rescue of that is written
        self._updates = 0
        self._problem = ""  # an obstacle of this rank, which the next exchange tells all
        self.place = ""  # see `resuming.agree`
        self.end: dict[str, Any] | None = None  # of `keep_end`, while it repeats a training that had ended

    @property
    def is_armed(self) -> bool:
        return self._replica is not None and self._replica.is_armed

    @property
    def has_ended_before(self) -> bool:
        """Whether an earlier round has finished this training. Its step would look as if the job went back."""
        return self.saved is not None and self.saved["is_final"]

    def has_large_state(self, holder: object) -> bool:
        """Return whether a holder of attributes has modules or large tensors, which the rescue carries."""
        return self._attributes.has_large_state(holder)

    def choose(self, asked: str | None, *, asks_newest: bool, advice: str) -> str | None:
        """Return the regular checkpoint to resume from, or set `saved`. `advice`: how a script asks for the newest."""
        link.say("uses", text=str(self.folder.stem))
        chosen = resuming.agree(
            self.folder, self._ranks, asked, asks_newest=asks_newest, advice=advice, place=self.place
        )
        self.is_shared, self.saved, self.is_blank = chosen.is_shared, chosen.rescue, chosen.rescue is not None
        self.end = resuming.read_end(self.folder, self._ranks) if self.has_ended_before else None
        return chosen.checkpoint

    def own(self) -> dict[str, Any]:
        """Return what the rescue has of this rank. A rank that the job did not have gets that of another one."""
        assert self.saved is not None
        ranks: list[dict[str, Any]] = self.saved["ranks"]
        return ranks[exchange.rank() % len(ranks)]

    def begin(
        self, framework: Framework, model: Module, optimizer: Any, holders: Iterable[tuple[str, object]], obstacle: str
    ) -> None:
        """Call this after all hooks for the beginning. `obstacle`: why the training cannot be rescued; empty: none."""
        self._framework, self._optimizer, self._model = framework, optimizer, ModuleTensors(model)
        obstacle = obstacle or obstacle_of(self._model, [optimizer]) or ("" if self.is_shared else NOT_SHARED)
        if obstacle and self.saved is not None:
            raise RuntimeError(f"rdzv: cannot resume from {self.folder.file('.pt')}: {obstacle}. Remove that file")
        if obstacle:
            link.name_obstacle(obstacle)
            return
        self._attributes, self._shape = Attributes(self._model, holders), self._structure()
        others = {name: it for name, it in self._attributes.modules().items() if name.startswith(f"{TRAINER}.")}
        self._unchanged = {name: Probe(it.probed()) for name, it in others.items()}  # such as a reference model
        if self.saved is not None:
            self._model.put(self.saved["modules"][""])  # for the loss that the blank step logs
        self._replica = Replica(self.folder, self._model, self._ranks)

    def gather(self, mine: Any) -> list[Any]:
        """Return this value of all ranks, for what changes too rarely to be exchanged in each step."""
        return self._ranks.values(mine) if self.is_armed else []

    def begin_step(self, mark: Any) -> None:
        """`mark`: the position of the loop, for `Framework.read_more`."""
        self.seal()
        self._mark = mark
        self.pause()

    def pause(self) -> None:
        if self._replica is not None:
            self._replica.pause()

    def begin_update(self) -> None:
        if self.saved is not None and self.is_blank:
            self._put_own(self.own())
        self._table = self._replica.begin_update(self._read_own) if self._replica is not None else None
        if self._table is not None and self._updates <= EARLY_STEPS:
            rows = [it["large"] for it in self._table.rows()]
            self._uneven |= {name for row in rows for name in row if any(it.get(name) != row[name] for it in rows)}

    def end_update(self, step: int) -> None:
        """`step`: the number of finished steps."""
        stateful, table, self._update = self._framework.stateful() if self._replica else (), self._table, None
        if self.saved is not None and self.is_blank:
            self._optimizer.state.clear()  # or it would exist twice
            self._optimizer.load_state_dict(_copied(self.saved["optimizer"]))
            for part, state in zip(stateful, self.saved["states"], strict=True):
                part.load_state_dict(_copied(state))
        else:
            self.end = None  # a later job trains for longer
        if table is not None and not self.has_ended_before:
            groups, states = tensors.groups_of(self._optimizer), [tensors.snapshot(it.state_dict()) for it in stateful]
            made_at = time.time() if self.saved is None else self.saved["made_at"]
            self._update = _Update(
                step=step, mark=self._mark, table=table, groups=groups, states=states, made_at=made_at
            )
        self._is_repeated = self.is_blank
        self._settled, self._table, self.is_blank = 0, None, False
        self.settle()

    def settle(self) -> None:
        """Take the large state as it is now for that of the last update."""
        if self._settled is None or self._replica is None:
            return
        self._settled += 1
        if self.saved is not None:
            self._put_large(self.saved, is_last=self._settled >= self.saved["settled"])
        self._last_settled = self._settled
        self._offer(None if self._is_repeated else self._update)

    def _offer(self, update: _Update | None) -> None:
        if self._replica is not None and self._replica.is_armed:
            point = None
            try:
                point = None if update is None else self._point(update, self._last_settled)
            except Exception as error:  # noqa: BLE001  a script may have any kind of tensor, and must train on
                self._problem = f"a part of its state cannot be followed ({reason(error)})"
            self._replica.end_update(point)

    def seal(self) -> None:
        if self.saved is not None and self._settled is not None:
            self._put_large(self.saved, is_last=True)
        self._settled = None

    def swap(self, swap: Callable[[], None]) -> None:
        """See `Replica.swap`."""
        if self._replica is not None and self._replica.is_armed:
            self._replica.swap(swap)
        else:
            swap()

    def note_checkpoint(self, path: str, took_s: float) -> None:
        """Record a regular checkpoint, so that a script without code to resume can go back to it."""
        if self._replica is not None:
            self._replica.note_checkpoint(took_s)
        if self.is_shared and exchange.rank() == 0:
            resuming.record(self.folder, checkpoint=os.path.abspath(path))

    def save_now(self) -> bool:
        """Write a rescue for an agreed stop. Return False if the framework must save a checkpoint instead."""
        return self._replica is not None and self._replica.save_now()

    def finish(self) -> None:
        """Save the last step, before the framework loads the best model. A restart runs the script from its first
        line, so a failure in a later training or evaluation would repeat this one. The launcher removes the file."""
        self._is_final = True
        if self.is_shared and exchange.rank() == 0:
            resuming.record(self.folder, checkpoint=None)  # a trainer that resumes from its last one makes more steps
            if self.end is None:
                with suppress(OSError):
                    self.folder.file(".end").unlink()
        if self._is_repeated:  # its rescue is that of the last step, but does not say that the training has ended
            self._offer(self._update)
        if self._replica is not None:
            self._has_final = self._replica.save_now(is_final=True)
            link.say("advanced")
        self.close()

    def keep_end(self, values: dict[str, Any], *, has_new_weights: bool) -> None:
        """Save what the trainer has done after `finish`. A later training may replace the files that it has used."""
        if self._has_final and self.end is None and exchange.rank() == 0:
            weights = self._weights("", self._model) | self._model.buffers(small=True) if has_new_weights else {}
            try:
                resuming.keep_end(self.folder, {"values": values, "weights": weights})
            except (OSError, RuntimeError) as error:
                link.tell(f"cannot save the end of this training: {reason(error)}")

    def put_end(self) -> dict[str, Any]:
        """Give the model its weights of `keep_end`, and return the values."""
        assert self.end is not None
        self._model.put(self.end["weights"])
        return dict(self.end["values"])

    def fail(self, error: BaseException) -> None:
        """The trainer has raised this exception. If a peer is the reason, the launcher will ask for the state."""
        self.is_blank = False
        if self._replica is not None and link.is_of_peer(error):
            self._replica.arrive()
        else:
            self.close()  # the script may free the model, and try again

    def close(self) -> None:
        """Raises RuntimeError if the trainer has ended without its blank step, and so with wrong weights."""
        if self.is_blank:
            raise RuntimeError(
                f"rdzv: the training ends before the step of its rescue: remove {self.folder.file('.pt')}"
            )
        if self._replica is not None:
            self._replica.close()
        self._replica = self._update = self.saved = None

    def _structure(self) -> object:
        kinds = [type(it) for it in self._framework.stateful()]
        return [len(group["params"]) for group in self._optimizer.param_groups], kinds

    def _read_own(self) -> dict[str, Any]:
        if self._problem:
            raise Refused(self._problem)
        if self._structure() != self._shape:
            raise Refused("a callback has changed the optimizer's groups or its schedulers")
        modules = self._attributes.modules()
        own = {
            "random": default_generators.read(),
            "buffers": {name: tensors.pack(it.buffers(small=True)) for name, it in modules.items()},
            "modes": self._model.modes(),
            "attributes": self._attributes.small(),
            "framework": self._framework.read_own(),
        }
        self._updates += 1
        if self._updates <= EARLY_STEPS:
            own["large"] = self._attributes.fingerprints()
        if self._updates == EARLY_STEPS:
            self._try_to_read(own)
        return own

    def _try_to_read(self, own: dict[str, Any]) -> None:
        """Name an obstacle now, and not at the failure. Raises Refused."""
        resuming.check_readable([own, [it.state_dict() for it in self._framework.stateful()]])
        try:
            more = self._framework.read_more(self._mark)
        except Refused:
            raise
        except Exception:  # noqa: BLE001  a hook of the script may need the first evaluation
            return
        resuming.check_readable(more)

    def _put_own(self, own: dict[str, Any]) -> None:
        modules = self._attributes.modules()
        for name, packed in own["buffers"].items():
            if name in modules:
                modules[name].put(tensors.unpack(packed))
            elif packed:
                self._lost.add(f"the buffers of {name}")
        self._model.put_modes(own["modes"])
        self._lost |= self._attributes.put_small(own["attributes"])
        self._framework.put_own(own["framework"])
        assert self.saved is not None
        if exchange.rank() < len(self.saved["ranks"]):  # a new rank must not draw the numbers of another one
            default_generators.put(own["random"])

    def _point(self, update: _Update, settled: int) -> Point:
        assert self._replica is not None
        modules, others = self._attributes.modules(), self._attributes.tensors()
        probed = [it for module in modules.values() for it in module.probed()]
        probed += [it for value in others.values() for it in tensors.spread(list(tensors.leaves(value)))]
        whole = self._model.buffers(small=False).values() if self._replica.is_early else ()

        def contents() -> Contents:
            weights = {name: self._weights(name, it) for name, it in modules.items() if not self._is_unchanged(name)}
            optimizer = tensors.state_of(self._optimizer, update.groups)
            saved = {
                **resuming.header(update.step, is_final=self._is_final, place=self.place),
                "made_at": update.made_at,
                "settled": settled,
                "modules": weights,
                "trained": [name for name, it in self._model.parameters.items() if it.requires_grad],
                "tensors": others,
                "optimizer": optimizer,
                "states": update.states,
                "ranks": update.table.rows(),
                "uneven": sorted(self._uneven),
                "changed": self._attributes.changed(),
                "more": self._framework.read_more(update.mark),
            }
            trained = [it for group in self._optimizer.param_groups for it in group["params"]]
            return Contents({"": saved}, finite=[trained, optimizer["state"]], check=resuming.check_file)

        return Point(step=update.step, target=self.folder.file(".pt"), probe=Probe(probed, whole), contents=contents)

    def _is_unchanged(self, name: str) -> bool:
        return name in self._unchanged and self._unchanged[name].holds()

    def _weights(self, name: str, module: ModuleTensors) -> dict[str, torch.Tensor]:
        """As peft itself, leave out the frozen model below its adapters: the script loads that."""
        found = module.parameters
        if not name and any(hasattr(it, "peft_config") for it in module.module.modules()):
            trained = {id(it) for group in self._optimizer.param_groups for it in group["params"]}
            found = {key: it for key, it in found.items() if id(it) in trained or it.requires_grad}
        return {key: it.detach() for key, it in (found | module.buffers(small=False)).items()}

    def _put_large(self, saved: dict[str, Any], *, is_last: bool) -> None:
        missing = self._attributes.put_tensors(saved["tensors"])
        modules = self._attributes.modules()
        for name in saved["modules"].keys() & modules.keys():
            modules[name].put(saved["modules"][name])
        if not is_last:
            return
        self._framework.put_more(saved["more"])
        trained = set(saved["trained"])
        for name, parameter in self._model.parameters.items():
            parameter.requires_grad_(name in trained)
        missing |= saved["modules"].keys() - modules.keys()
        if lost := sorted(self._lost | missing | self._attributes.differing(saved["changed"])):
            link.tell(f"the rescue does not have {listed(lost)}, which the training had changed")
        if saved["uneven"]:
            link.tell(f"the rescue has {listed(saved['uneven'])} of one rank only, and the others had other values")
        self.saved = None


def start_workers(loaders: Iterable[Any]) -> None:
    """Start persistent loader processes before the blank step restores the random state. Their start draws a number."""
    for loader in loaders:
        if getattr(loader, "persistent_workers", False):
            iter(getattr(loader, "base_dataloader", loader))


@contextmanager
def replaced(target: Any, name: str, make: Callable[[Any], Any]) -> Iterator[None]:
    """Give one object another method. `make` gets the present one."""
    own = vars(target).get(name)
    vars(target)[name] = make(getattr(target, name))
    try:
        yield
    finally:
        vars(target).pop(name, None)
        if own is not None:
            vars(target)[name] = own


def missing_name(roots: dict[str, Any], paths: Iterable[str]) -> str:
    """Return an obstacle if one of a framework's private names does not exist. Each path begins with a root."""
    for path in paths:
        first, *parts = path.split(".")
        found = roots[first]
        for part in parts:
            if not hasattr(found, part):
                return f"this version of its framework has no {path}"
            found = getattr(found, part)
    return ""


def _copied(value: Any) -> Any:
    """Return a value without tensors in the rescue's file, which is only mapped and may be removed."""
    if isinstance(value, dict):
        return type(value)({key: _copied(it) for key, it in value.items()})
    if type(value) is list:
        return [_copied(it) for it in value]
    return value.clone() if isinstance(value, torch.Tensor) else value
