"""Find what a resume loses, from the two recordings of each rank. Pure.

Other random numbers and the rounding of kernels are no loss, but they blur all later results. From there on, only the
learning rate and the batches can be compared.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple, TypeAlias, get_args

from rdzv.rehearsal import comparison
from rdzv.rehearsal.records import Moment
from rdzv.rehearsal.resume.records import Step, Take
from rdzv.rehearsal.sketches import Sketches, differing, is_same

# The first two stand for all others, and the last one is an effect of any.
Cause: TypeAlias = Literal["failed load", "no load", "weights", "optimizer", "learning rate", "data", "result"]
CAUSES = get_args(Cause)
_RATE, _SCHEDULE = "['lr']", ".last_epoch"  # end the names for an optimizer's rate, and for the position of a scheduler


class Pair(NamedTuple):
    """The same steps of one rank, before and after the restart."""

    rank: int
    then: Take
    now: Take
    saved: int  # the mark of the checkpoint

    def later(self, at: int) -> int:
        """Return the number of this moment's step after the checkpoint, from 1."""
        return 1 + self.then.steps[at].mark - self.saved


@dataclass(frozen=True, kw_only=True)
class Loss:
    cause: Cause
    rank: int
    later: int  # as in Pair
    part: str = ""  # of comparison.PARTS, or "samples"
    name: str = ""
    values: str = ""
    begins_again: bool = False  # the input is that of the training's first step


@dataclass(frozen=True, kw_only=True)
class Blur:
    later: int  # the first step whose results may differ
    rank: int
    rounding: float | None = None  # the relative difference of the gradients. None: it has other random numbers


def pair(rank: int, then: Take, now: Take, saved: int) -> Pair:
    """A save in the background may show only some steps after its own."""
    first = next(at for at, it in enumerate(then.steps) if it.mark >= saved and it.follows_save)
    before = then.steps[first:]
    after = [it for it in now.steps if it.mark >= before[0].mark - saved]
    count = min(len(before), len(after))
    return Pair(rank, _with(then, before[:count]), _with(now, after[:count]), saved)


def _with(take: Take, steps: list[Step]) -> Take:
    return replace(take, steps=steps, moments=[*steps])


def lost_generators(it: Pair) -> list[str]:
    """Return those that the training uses, and that have another state in the first step."""
    first, last = it.then.steps[0], it.then.steps[-1]
    used = {name for other in (it.then.early or first, first) for name in differing(last.random, other.random)}
    return [name for name in differing(first.random, it.now.steps[0].random) if name in used]


def blur(it: Pair) -> Blur | None:
    for at, (one, other) in enumerate(zip(it.then.steps, it.now.steps, strict=True)):
        if _is_drawn_otherwise(it, at):
            return Blur(later=it.later(at), rank=it.rank)
        if differing(one.gradients, other.gradients):
            # Each iteration of a loader draws a seed, also if nothing uses it.
            draws = one.draws_inside or one.draws_after or (one.draws_before and not _begins_epoch(one))
            if draws and differing(one.random, other.random):
                return Blur(later=it.later(at), rank=it.rank)
            rounded = comparison.rounding(it.then, it.now)
            return rounded and Blur(later=it.later(at), rank=it.rank, rounding=rounded[1])
    return None


def _begins_epoch(step: Step) -> bool:
    return step.place is not None and step.place.begins_epoch


def _has_other_inputs(one: Step, other: Step) -> bool:
    return any(map(differing, one.inputs, other.inputs[-len(one.inputs) :]))


def _has_other_samples(one: Step, other: Step) -> bool:
    return one.place is not None and other.place is not None and one.place.samples != other.place.samples


def _begins_again(it: Pair) -> bool:
    early, first = (it.then.early or Moment()).inputs, it.now.steps[0].inputs
    return bool(early and first and early[0]) and any(not differing(early[0], other) for other in first)


def _is_drawn_otherwise(it: Pair, at: int) -> bool:
    """Return whether the batch of this step differs, and random numbers alone explain that.

    They do for the same samples, for another order of a whole epoch, and for a batch that is drawn without a loader.
    Drawing the batches of the first steps again repeats the training, and so does not count.
    """
    one, other = it.then.steps[at], it.now.steps[at]
    if not _has_other_inputs(one, other) and not _has_other_samples(one, other):
        return False
    if one.place is None or other.place is None:
        is_drawn = (one.draws_before or one.draws_after) and bool(differing(one.random, other.random))
        return is_drawn and not _begins_again(it)
    if one.place.samples and one.place.samples == other.place.samples:
        return True
    is_alike = (one.place.number, one.place.epoch) == (other.place.number, other.place.epoch)
    return is_alike and any(map(_begins_epoch, it.then.steps[: at + 1]))


def of_rank(it: Pair, blurred: Blur | None) -> list[Loss]:
    """Return the first loss with each cause. `blurred`: the first one of any rank."""
    moments = range(len(it.then.steps))
    blurs_at = next((at for at in moments if blurred is not None and it.later(at) >= blurred.later), None)
    is_random = blurred is not None and blurred.rounding is None
    steps = []
    for at, step in enumerate(it.then.steps):
        step = replace(step, random={}, variables={})
        if blurs_at is not None and at >= blurs_at:
            step = replace(step, gradients={})
            if is_random:  # later passes may get what the first one has computed
                first = step.inputs[: not _is_drawn_otherwise(it, at)]
                step = replace(step, buffers={}, inputs=first + [{}] * (len(step.inputs) - len(first)))
        steps.append(step)
    differences = comparison.differences(it.rank, _with(it.then, steps), it.now, blurs_at)
    found: dict[Cause, Loss] = {}
    for loss in sorted((*(_loss(it, each) for each in differences), *_of_position(it)), key=lambda it: it.later):
        found.setdefault(loss.cause, loss)
    return list(found.values())


def _loss(it: Pair, difference: comparison.Difference) -> Loss:
    part, name, at = difference.part, difference.name, difference.moment
    cause: Cause = "result"
    if part == "inputs":
        cause = "data"
    elif ".param_groups[" in name and part == "optimizer":  # a schedule may set the momentum too
        rates = differing(_ending(it.then.steps[at].optimizer, _RATE), it.now.steps[at].optimizer)
        cause = "learning rate" if rates else "optimizer"
    elif at == 0 and part != "gradients":  # a compiled step shows its weights only in its optimizer
        cause = "optimizer" if part == "optimizer" and ".state[" in name else "weights"
    loss = Loss(cause=cause, rank=it.rank, later=it.later(at), part=part, name=name, values=difference.values)
    return replace(loss, begins_again=cause == "data" and _begins_again(it))


def _ending(values: Sketches, end: str) -> Sketches:
    return {name: it for name, it in values.items() if name.endswith(end)}


def _of_position(it: Pair) -> Iterator[Loss]:
    """Yield the losses that need not change the compared steps."""
    for at, (one, other) in enumerate(zip(it.then.steps, it.now.steps, strict=True)):
        if _has_other_samples(one, other) and not _is_drawn_otherwise(it, at):
            yield Loss(cause="data", rank=it.rank, later=it.later(at), part="samples")
    early, then, now = (step.variables for step in (it.then.early or Moment(), it.then.steps[0], it.now.steps[0]))
    moved = [name for name in differing(then, early) if name in now and name in early and then[name].kind == "int"]

    def lost(cause: Cause, name: str) -> Loss:
        values = f"{now[name].check}, not {then[name].check}"
        return Loss(cause=cause, rank=it.rank, later=it.later(0), part="variables", name=name, values=values)

    yield from (
        lost("learning rate", name) for name in moved if name.endswith(_SCHEDULE) and not is_same(then[name], now[name])
    )
    counters = [name for name in moved if re.fullmatch(r"\w+", name)]
    if counters and all(is_same(early[name], now[name]) for name in counters):  # it would train all epochs again
        yield lost("data", counters[0])


def causes(losses: Iterable[Loss]) -> list[Loss]:
    """Return the first loss of any rank with each cause, and none that is an effect of another one."""
    first: dict[Cause, Loss] = {}
    for loss in sorted(losses, key=lambda it: (it.later, it.rank)):
        first.setdefault(loss.cause, loss)
    found = [first[cause] for cause in CAUSES if cause in first]
    if not found or found[0].cause in CAUSES[:2]:
        return found[:1]
    earliest = min(it.later for it in found)
    own = [it for it in found if it.cause != "result" and (it.later == earliest or it.cause in CAUSES[4:])]
    if "data" in first:  # the buffers are read after the forward pass
        own = [it for it in own if it.part != "buffers"]
    if earliest > 1 and len(own) > 1:  # an unseen step has updated the weights with what was lost
        own = [it for it in own if it.cause != "weights"]
    return own or found


def without_effect(it: Pair, blurred: Blur | None) -> list[str]:
    """Return the script's variables that have tensors which the training changes, and the resume has not restored."""
    early = (it.then.early or Moment()).variables
    lost = comparison.lost_variables(it.then, it.now, is_exact=blurred is None)
    kept = [name for name in lost if name in early and it.then.steps[-1].variables[name].kind == "tensor"]
    return [] if blurred else list(dict.fromkeys(re.split(r"[.\[]", name)[0] for name in kept))
