"""Find the differences between the steps of a rank before and after the restart. Pure.

The resumed weights and optimizer, the inputs and the random state must be equal with any kernels. If they are, and the
gradients differ only by rounding, the kernels are nondeterministic. Later results then cannot be compared.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from dataclasses import dataclass

from rdzv.rehearsal.records import KEYS, LENGTH, LoadRecord, Moment, Recording
from rdzv.rehearsal.sketches import Sketch, Sketches, differing, distance, is_same, rounding_gap, shape_of

DRIFT = 0.1  # the difference of another value that rounding explains, as a part of what the compared steps change it by
PARTS = ("weights", "optimizer", "inputs", "random", "buffers", "gradients", "data", "variables")  # causes first
KINDS = ("tensor", "int", "other", "float")
SUSPECTS_MAX = 20
_VARIABLE = re.compile(r"(self\.|state\.)?\w+")


@dataclass(frozen=True, kw_only=True)
class Difference:
    moment: int
    part: str  # of PARTS
    rank: int
    name: str
    values: str = ""  # such as "3, not 10"
    owner: str = ""  # the variable with its module or optimizer
    suspects: tuple[str, ...] = ()  # variables that were not restored
    is_in_data: bool = False  # the cause is in a data set or its collator

    @property
    def order(self) -> tuple[int, int, int]:
        return self.moment, PARTS.index(self.part), self.rank


def rounding(then: Recording, now: Recording) -> tuple[int, float] | None:
    """Return the first moment with other gradients and their relative difference, if rounding explains that."""
    for at, (one, other) in enumerate(zip(then.moments, now.moments, strict=True)):
        if differing(one.gradients, other.gradients):
            gap = rounding_gap(one.gradients, other.gradients, then.kernels)
            return None if gap is None else (at, gap)
    return None


def first_difference(rank: int, then: Recording, now: Recording, rounds_at: int | None) -> Difference | None:
    return next(differences(rank, then, now, rounds_at), None)


def differences(rank: int, then: Recording, now: Recording, rounds_at: int | None) -> Iterator[Difference]:
    """`rounds_at`: the first moment of `rounding` on any rank."""
    suspects = lost_variables(then, now, is_exact=rounds_at is None)
    for at, part, one, other in _comparable(then, now, rounds_at, suspects):
        for name in differing(one, other):
            is_plain = name in other and all(len(it.numbers) == 1 for it in (one[name], other[name]))
            in_data = lost_data(then, now) if part in ("inputs", "data") else []
            if part == "inputs":  # the batch and all that is computed from it are effects
                suspects = [it for it in suspects if then.moments[-1].variables[it].kind in ("int", "other")]
                in_data += _unrestored_data(then, now, ("tensor", "other") if suspects else KINDS)
            yield Difference(
                moment=at,
                part=part,
                rank=rank,
                name=name,
                values=f"{other[name].check}, not {one[name].check}" if is_plain else "missing" * (name not in other),
                owner=then.moments[at].owners.get(name.partition(".")[0], ""),
                suspects=_one_of_each(in_data if part == "data" else in_data + suspects),
                is_in_data=bool(in_data),
            )


def harmless(then: Recording, now: Recording, *, is_exact: bool) -> tuple[str, ...]:
    """Return the script's own variables that were not restored. Call this if there is no difference."""
    own = filter(_VARIABLE.fullmatch, lost_variables(then, now, is_exact=is_exact))
    sizes = [name for _, one, other in _loads(then, now) for name in differing(one.after, other.after)]
    caches = [name for name in sizes if name in then.changing and name.endswith(KEYS)]
    return (*own, *_one_of_each(caches + _unrestored_data(then, now, KINDS)))


def lost_data(then: Recording, now: Recording) -> list[str]:
    """Return the values of data sets that loads change, and that differ after the load of the same batch.

    An entry of a dictionary may be missing, as in a cache. A number is a timer unless it is reproducible: it advances
    by the same amounts in both rounds, or it has gone back to values that it had before the save.
    """
    lost = []
    for name in sorted(then.changing, key=lambda it: (not it.endswith(LENGTH), it)):
        loads = [(one, other) for _, one, other in _loads(then, now) if name in one.after and name in other.after]
        pairs = [(one.after[name], other.after[name]) for one, other in loads]
        if name.endswith(KEYS) or all(is_same(*it) for it in pairs):
            continue
        moves = [[distance(it.after[name], it.before.get(name)) for it in pair] for pair in loads]
        moves = [it for it in moves if max(it) < math.inf]  # a load may make the value
        kind, is_alike = pairs[0][0].kind, bool(moves) and all(math.isclose(*it, rel_tol=1e-4) for it in moves)
        is_back = all([(name, it.check) in then.earlier for it in pair] == [False, True] for pair in pairs)
        if kind in ("tensor", "other") or is_back or (is_alike and (kind == "int" or any(map(any, moves)))):
            lost.append(name)
    return lost


def _unrestored_data(then: Recording, now: Recording, kinds: tuple[str, ...]) -> list[str]:
    """Return the values of these kinds that loads change, and that differ before the first compared load."""
    first = [(one.before, other.before) for _, one, other in _loads(then, now)[:1]]
    found = [name for one, other in first for name in differing(one, other) if one[name].kind in kinds]
    return [name for name in found if name in then.changing and not name.endswith(KEYS)]


def _loads(then: Recording, now: Recording) -> list[tuple[int, LoadRecord, LoadRecord]]:
    """Return the loads of the same samples in both rounds, with their moment. A resume may load others before them."""
    found = []
    for at, moments in enumerate(zip(then.moments, now.moments, strict=True)):
        one, other = ({it.key: it for it in moment.loads} for moment in moments)
        found += [(at, it, other[key]) for key, it in one.items() if key in other and not it.is_setup]
    return found


def lost_variables(then: Recording, now: Recording, *, is_exact: bool) -> list[str]:
    """Return the values that the training changes, and that differ in the first and the last compared step.

    Tensors come first, and then counters. Timers are left out: they do not advance by the same amount in both rounds.
    """
    early, lost = (then.early or Moment()).variables, []
    (first, last), (again, end) = ((it.moments[0].variables, it.moments[-1].variables) for it in (then, now))
    for name in differing(last, end):
        it = last[name]
        if name not in end or name not in first or is_same(first[name], again.get(name)):
            continue
        if (is_same(it, early.get(name)) and is_same(it, first[name])) or _is_log(first[name], it, again.get(name)):
            continue
        moved = distance(it, first[name])
        if it.kind in ("int", "float") and not math.isclose(moved, distance(end[name], again.get(name)), rel_tol=1e-4):
            continue
        if is_exact or it.kind in ("int", "other") or distance(first[name], again.get(name)) >= DRIFT * moved:
            lost.append(name)
    return sorted(lost, key=lambda name: KINDS.index(last[name].kind))


def _comparable(
    then: Recording, now: Recording, rounds_at: int | None, lost: list[str]
) -> Iterator[tuple[int, str, Sketches, Sketches]]:
    """Yield the moment, the part, and the values of both rounds that must be equal."""
    early, last = then.early or Moment(), then.moments[-1]
    drawn = {name for it in (early, *then.moments) for name in differing(last.random, it.random)}
    for at, (one, other) in enumerate(zip(then.moments, now.moments, strict=True)):
        is_exact, began_exact = rounds_at is None or at < rounds_at, rounds_at is None or at <= rounds_at
        if began_exact:
            yield at, "weights", one.weights, other.weights
        settings = {name: it for name, it in one.optimizer.items() if began_exact or name.endswith("['lr']")}
        yield at, "optimizer", settings, other.optimizer
        # A script may try its model before its first step. Later passes may get what the first one has computed.
        passes = [*([{}] * len(one.inputs)), *other.inputs][-len(one.inputs) :]
        for inputs, again in zip(one.inputs, passes, strict=False):
            if is_exact or inputs.keys() == one.inputs[0].keys():
                yield at, "inputs", inputs, again
        yield at, "random", {name: it for name, it in one.random.items() if name in drawn}, other.random
        if began_exact:
            buffers = one.buffers if is_exact else _far(one.buffers, other.buffers, (early if at else last).buffers)
            yield at, "buffers", buffers, other.buffers
        if is_exact or (began_exact and rounding(then, now) is None):
            yield at, "gradients", one.gradients, other.gradients
    in_data = lost_data(then, now)
    for at, load, again_loaded in _loads(then, now):
        both = [name for name in in_data if name in load.after and name in again_loaded.after]
        yield at, "data", {name: load.after[name] for name in both}, again_loaded.after
    # A number inside an object, or a sum, is mostly a meter. It counts only through its effects.
    kinds = {name: ("tensor", "int") if _VARIABLE.fullmatch(name) else ("tensor",) for name in lost}
    counted = {name: last.variables[name] for name in lost if last.variables[name].kind in kinds[name]}
    yield len(then.moments) - 1, "variables", counted, now.moments[-1].variables


def _far(one: Sketches, other: Sketches, of_another_step: Sketches) -> Sketches:
    """Return the values whose difference is no rounding."""
    limits = {name: DRIFT * distance(it, of_another_step.get(name, it)) for name, it in one.items()}
    return {name: it for name, it in one.items() if not distance(it, other.get(name)) < limits[name]}


def _one_of_each(names: list[str]) -> tuple[str, ...]:
    """Return the first name in each list or dictionary."""
    groups: dict[str, str] = {}
    for name in (it.removesuffix(KEYS).removesuffix(LENGTH) for it in names):
        groups.setdefault(name.rpartition("[")[0] or name, name)
    return tuple(groups.values())[:SUSPECTS_MAX]


def _is_log(first: Sketch, last: Sketch, again: Sketch | None) -> bool:
    """Return whether a tensor has its older entries in both rounds, and steps add new ones, such as their times."""
    shape = shape_of(first)
    if first.kind != "tensor" or again is None or shape_of(again) != shape:
        return False
    pairs = [(one, other) for one, other in zip(first.numbers, again.numbers, strict=True) if one or other]
    return shape_of(last) != shape or 2 * sum(one == other for one, other in pairs) > len(pairs)
