"""Give restored optimizers and schedulers the settings with which the script has made them."""

from __future__ import annotations

import copy
import inspect
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from rdzv.compat import heap
from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage import migrations
from rdzv.rescue.storage.core.settings import Change
from rdzv.rescue.worker import job, launcher_link
from rdzv.rescue.worker.branching import Source
from rdzv.rescue.worker.identity import fingerprints
from rdzv.rescue.worker.identity.record import Record
from rdzv.state import modules
from rdzv.state.errors import Refused, reason

GIVEN = "given"  # the field of a record that `record_given` writes
GROUPS_MAX = 256  # in a record
UNCHANGED_SHARE = 0.1  # of the way to a new rate, within which an update still has the old one
LOADED = "the script has loaded its own checkpoint over its schedule. Let it skip that load, and the rescue has all"
UNCHANGED = (
    "it sees no change of a learning rate, a schedule, a weight decay, the batch or the length. "
    "--rescue --rescue-settings=saved goes on from that step"
)

_SCALED = ("lr", "weight_decay")
_OF_SCHEDULE = ("lr", "initial_lr", "max_lr", "min_lr", "base_momentum", "max_momentum")
_OF_PLATEAU = ("factor", "patience", "threshold", "cooldown", "min_lrs", "default_min_lr")
_COUNTS = ("last_epoch", "T_cur")
_PARTS = ("_schedulers", "lr_lambdas")
_OF_SETUP = ("base", "init", "max", "min", "total", "warm", "decay", "gamma")  # in the names of a scheduler's members


def record_given(record: Record, optimizers: Sequence[Any], length: int | None) -> None:
    """Record the settings of a training before its first step or restore, unless an earlier round has done so."""
    if record.is_kept and not record.fields.get(GIVEN):
        with suppress(Exception):  # a script may have any kind of optimizer
            record.update(given=_given_to(optimizers), length=length, schedules=_schedules_of(optimizers))


def _given_to(optimizers: Sequence[Any]) -> list[dict[str, Any]] | None:
    """Return the settings of all groups. None: the script has loaded those of a checkpoint."""
    if any(map(_has_loaded, optimizers)):
        return None
    groups = [_plain(group) for optimizer in optimizers for group in optimizer.param_groups]
    return groups if len(groups) <= GROUPS_MAX else None


def _schedules_of(optimizers: Sequence[Any]) -> str:
    """Return a digest of the numbers of all schedulers, which may change only a later rate. Empty: there are none."""
    schedulers = [scheduler for optimizer in optimizers for scheduler in _schedulers_of(modules.innermost(optimizer))]
    states = sorted(repr((type(part).__name__, state)) for part, state in _states_of(schedulers))
    return fingerprints.digest(states) if states else ""


class NewSettings:
    """The settings of a branch, from its restore to its first update. In other trainings it does nothing."""

    def __init__(self, restoring: Callable[[], AbstractContextManager[None]]) -> None:
        """`restoring` handles Refused."""
        self.is_pending = False
        self._restoring = restoring
        self._optimizers: list[_Optimizer] = []
        self._unapplied: Source | None = None
        self._length: int | None = None
        self._has_other_schedule = False

    def read(self, optimizers: Sequence[Any], source: Source | None, length: int | None) -> None:
        """Call this before a restore overwrites the settings of the script. `length`: the end of a loop's range."""
        if source is None or not job.present().has_new_settings:
            return
        recorded = iter(source.record.get(GIVEN) or ())
        with self._restoring():
            for number, optimizer in enumerate(map(modules.innermost, optimizers)):
                earlier = [next(recorded, None) for _ in optimizer.param_groups]
                defaults = migrations.optimizer_settings(source.record, number, _SCALED)
                self._optimizers.append(_Optimizer(optimizer, earlier, defaults))
        schedules = _schedules_of(optimizers)
        self._has_other_schedule = source.record.get("schedules", schedules) != schedules
        self._unapplied = source
        self._length = length
        self.is_pending = True

    def apply(self) -> None:
        """Call this when the optimizers and schedulers are restored. It prints the changes, or ends the job."""
        source = self._unapplied
        if source is None:
            return
        self._unapplied = None
        with self._restoring():
            applied = [change for optimizer in self._optimizers for change in optimizer.apply(source.step.step)]
        changes = [*source.changes, *dict.fromkeys(applied)]
        if source.record.get("length") not in (None, self._length):
            changes.append(Change("the end of its range", source.record["length"], str(self._length)))
        if not (changes or self._has_other_schedule):
            launcher_link.refuse(UNCHANGED)
        launcher_link.log_on_rank_0(f"the new settings change {', '.join(map(str, changes)) or 'only later rates'}")

    def confirm(self) -> None:
        """Call this before each update."""
        if self.is_pending and self._unapplied is None:
            with self._restoring():
                for optimizer in self._optimizers:
                    optimizer.confirm()
            self.close()

    def close(self) -> None:
        self.is_pending = False
        self._optimizers = []
        self._unapplied = None


class _Optimizer:
    """One optimizer with its schedulers."""

    def __init__(self, optimizer: Any, earlier: list[dict[str, Any] | None], defaults: Mapping[str, float]) -> None:
        self._optimizer = optimizer
        self._has_loaded = _has_loaded(optimizer)
        self._earlier = earlier
        self._earlier_defaults = defaults
        self._given = list(map(_plain, optimizer.param_groups))
        self._schedulers = _schedulers_of(optimizer)
        self._outermost = _outermost(self._schedulers)
        self._first_counts = list(map(_count_of, self._outermost))
        self._first_states = _states_of(self._schedulers)
        self._saved: list[dict[str, Any]] = []
        self._applied: list[dict[str, Any]] = []
        if self._has_loaded and self._schedulers:
            raise Refused(LOADED)
        for group, given, old in zip(optimizer.param_groups, self._given, earlier, strict=True):
            if group.get("lr") is not None and "lr" not in given:
                raise Refused(f"it cannot change a learning rate that is a {type(group['lr']).__name__}")
            if old is not None and not self._has_loaded:
                _require_same_others(old, given)

    def apply(self, step: int) -> list[Change]:
        groups = self._optimizer.param_groups
        if len(groups) != len(self._given):
            raise Refused("the training has added a group of parameters, whose new settings are not known")
        if set(map(id, _schedulers_of(self._optimizer))) - set(map(id, self._schedulers)):
            raise Refused("the script makes a scheduler during its training")
        self._saved = list(map(_plain, groups))
        self._scale("weight_decay")
        if self._outermost and all(map(_follows_steps, self._outermost)):
            self._repeat_schedule()
        else:
            self._scale("lr")
            self._renew_other_schedulers()
        self._applied = list(map(_plain, groups))
        return [
            Change(f"{name} at step {step}", f"{saved[name]:.6g}", f"{applied[name]:.6g}")
            for saved, applied in zip(self._saved, self._applied, strict=True)
            for name in _SCALED
            if name in saved and saved[name] != applied[name]
        ]

    def confirm(self) -> None:
        """A script may copy its rate from a variable that the rescue has restored."""
        if self._schedulers:
            return
        for saved, applied, group in zip(self._saved, self._applied, self._optimizer.param_groups, strict=False):
            for name in saved.keys() & _SCALED:
                if abs(group[name] - saved[name]) < UNCHANGED_SHARE * abs(applied[name] - saved[name]):
                    raise Refused(f"the script has set its {name} back to {group[name]:.6g}, from another variable")

    def _scale(self, name: str) -> None:
        """A value that the training has changed keeps its ratio to the first one."""
        for group, given, earlier in zip(self._optimizer.param_groups, self._given, self._earlier, strict=True):
            if name not in given:
                continue
            if earlier is not None and not self._has_loaded:
                if name == "lr" and "initial_lr" in earlier.keys() - given.keys():  # its scheduler is gone
                    group[name] = given[name]
                    continue
                key = "initial_lr" if name == "lr" and "initial_lr" in given.keys() & earlier.keys() else name
                old = earlier.get(key, given[key])
                new = given[key]
            elif name == "weight_decay" and not self._has_loaded:
                old = group[name]
                new = given[name]
            else:
                new = self._optimizer.defaults.get(name)
                old = self._earlier_defaults.get(name, new)
                if old == 0 != new and self._given[1:]:
                    raise Refused(f"it is not known which groups get the new {name}. Let the script load no checkpoint")
            if old != new:
                group[name] = new if old in (0, group[name]) else group[name] * (new / old)

    def _repeat_schedule(self) -> None:
        """Many schedulers compute a rate from the last one, so they make all their steps again."""
        counts = {
            _count_of(scheduler) - first for scheduler, first in zip(self._outermost, self._first_counts, strict=True)
        }
        if len(counts) > 1:
            raise Refused("the order in which its schedulers have stepped is not known. Use SequentialLR")
        if any("initial_lr" not in group for group in filter(None, self._earlier)):
            raise Refused("the saved training had no scheduler, so the step of the new one is not known")
        for part, state in self._first_states:
            if any(type(state.get(name)) is int and type(getattr(part, name)) is float for name in _COUNTS):
                raise Refused(f"the script gives fractional epochs to its {type(part).__name__}")
            _put(getattr(part, "__dict__", {}), state)
        for group, given in zip(self._optimizer.param_groups, self._given, strict=True):
            _put(group, {name: given[name] for name in _OF_SCHEDULE if name in given})
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # of steps without an update
                for scheduler in self._outermost * counts.pop():
                    scheduler.step()
        except (ValueError, ArithmeticError, LookupError) as error:
            raise Refused(f"the new schedule does not reach the saved step ({reason(error)})") from None

    def _renew_other_schedulers(self) -> None:
        """These follow a metric, or are not torch's. They keep their saved progress."""
        if any(map(_follows_steps, self._outermost)):
            raise Refused("the order in which its schedulers have stepped is not known")
        for group, given in zip(self._optimizer.param_groups, self._given, strict=True):
            _put(group, {name: given[name] for name in _OF_SCHEDULE[1:] if name in given})
        for scheduler, first in self._first_states:
            members = vars(scheduler)
            _put(members, {name: first[name] for name in _OF_PLATEAU if name in first})
            for name, value in first.items():
                if members.get(name) != value and any(word in name for word in _OF_SETUP):
                    raise Refused(f"it cannot change {name} of {type(scheduler).__name__}")
            if members.get("last_batch_iteration", -1) >= 0:  # DeepSpeed's
                scheduler.step(scheduler.last_batch_iteration)


def _require_same_others(old: Mapping[str, Any], given: Mapping[str, Any]) -> None:
    for name in (old.keys() & given.keys()) - {*_SCALED, *_OF_SCHEDULE}:
        value = given[name]
        if old[name] != (list(value) if isinstance(value, tuple) else value) and old[name] != value:
            raise Refused(f"it cannot change {Change(name, str(old[name]), str(value))}")


def _has_loaded(optimizer: Any) -> bool:
    """Adagrad has a state from its beginning."""
    state = next(iter(getattr(optimizer, "state", {}).values()), None)
    return isinstance(state, dict) and bool(state) and bool(state.get("step", 1))


def _schedulers_of(optimizer: Any) -> list[Any]:
    """A loop need not declare its schedulers, and an optimizer does not know them."""
    found = heap.instances_where(_may_be_scheduler)
    groups = optimizer.param_groups
    return [value for value in found if getattr(vars(value).get("optimizer"), "param_groups", None) is groups]


def _may_be_scheduler(kind: type) -> bool:
    is_named_so = any("Sched" in base.__name__ or "LR" in base.__name__ for base in inspect.getmro(kind))
    return is_named_so and heap.has_dict(kind) and hasattr(kind, "step")


def _parts_of(scheduler: Any) -> list[Any]:
    return [part for name in _PARTS for part in vars(scheduler).get(name, ())]


def _states_of(schedulers: list[Any]) -> list[tuple[Any, dict[str, Any]]]:
    """Return each scheduler and each of its parts with a copy of its numbers."""
    parts = [part for scheduler in schedulers for part in (scheduler, *_parts_of(scheduler))]
    return [(part, _plain(getattr(part, "__dict__", {}))) for part in parts]


def _outermost(schedulers: list[Any]) -> list[Any]:
    inner = {id(part) for scheduler in schedulers for part in (*_parts_of(scheduler), *vars(scheduler).values())}
    return [scheduler for scheduler in schedulers if id(scheduler) not in inner]


def _follows_steps(scheduler: Any) -> bool:
    return isinstance(scheduler, LRScheduler) and "metrics" not in inspect.signature(scheduler.step).parameters


def _count_of(scheduler: Any) -> int:
    """ChainedScheduler has no count."""
    counted = (part for part in (scheduler, *_parts_of(scheduler)) if hasattr(part, "last_epoch"))
    return next((int(part.last_epoch) for part in counted), 0)


def _plain(members: Mapping[str, Any]) -> dict[str, Any]:
    """Return copies of the numbers among these, and of their containers."""
    return {name: copy.deepcopy(value) for name, value in members.items() if name != "params" and _is_plain(value)}


def _is_plain(value: Any) -> bool:
    if isinstance(value, dict):
        return all(isinstance(part, str) or _is_plain(part) for pair in value.items() for part in pair)
    return all(map(_is_plain, value)) if type(value) in (list, tuple) else isinstance(value, int | float)


def _put(members: dict[str, Any], wanted: Mapping[str, Any]) -> None:
    """An equal value stays, because a later step would carry its copy."""
    members.update({name: value for name, value in wanted.items() if members.get(name) != value})
