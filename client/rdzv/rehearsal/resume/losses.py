"""Find what a resume loses, from the two recordings of each rank. Pure.

Other random numbers and the rounding of kernels are no loss, but they blur all later results. From there on, only the
learning rate and the batches can be compared.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple, TypeAlias, get_args

from rdzv.rehearsal import comparison
from rdzv.rehearsal.records import Moment, Recording
from rdzv.rehearsal.resume.records import Step, Take
from rdzv.rehearsal.sketches import Sketch, Sketches, differing, distance, is_same, shape_of

# The first two stand for all others, and the last one is an effect of any.
Cause: TypeAlias = Literal["failed load", "no load", "weights", "optimizer", "learning rate", "data", "result"]
CAUSES = get_args(Cause)
COPY = 0.5  # the relative distance from a weight, within which a tensor counts as its copy
_EPOCH = re.compile(r"(self\.)?(cur_|current_)?epoch")
_RATE, _SCHEDULE = "['lr']", ".last_epoch"  # end the names for an optimizer's rate, and for the position of a scheduler


class Pair(NamedTuple):
    """The same steps of one rank, before and after the restart."""

    rank: int
    then: Take
    now: Take
    saved: int  # the mark of the checkpoint

    def later(self, at: int) -> int:
        """Return the number of this moment's step after the checkpoint, from 1."""
        step = self.then.steps[at]
        is_counted = step.updated.keys().isdisjoint(self.then.steps[0].updated)  # at the update of another optimizer
        return 1 + step.mark - self.saved - (is_counted and step.mark > self.then.steps[0].mark)

    def is_first_update(self, at: int) -> bool:
        """Return whether no earlier moment has changed the parameters of this one, as with the generator of a GAN."""
        return all(it.updated.keys().isdisjoint(self.then.steps[at].updated) for it in self.then.steps[:at])


@dataclass(frozen=True, kw_only=True)
class Loss:
    cause: Cause
    rank: int
    later: int  # as in Pair
    part: str = ""  # of comparison.PARTS, or "samples"
    name: str = ""
    values: str = ""
    begins_again: bool = False  # the input is that of the training's first step
    has_same_samples: bool = False  # by their indexes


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
    # An evaluation after the save may have passes with gradients, and the resume need not repeat it.
    before = [replace(one, inputs=one.inputs[-len(other.inputs) :]) for one, other in zip(before, after, strict=False)]
    return Pair(rank, _with(then, before), _with(now, after[: len(before)]), saved)


def _with(take: Take, steps: list[Step]) -> Take:
    return replace(take, steps=steps, moments=[*steps])


def lost_generators(it: Pair, at: int = 0) -> list[str]:
    """Return those that the training uses, and that have another state at this moment."""
    first, last = it.then.steps[0], it.then.steps[-1]
    used = {name for other in (it.then.early or first, first) for name in differing(last.random, other.random)}
    return [name for name in differing(it.then.steps[at].random, it.now.steps[at].random) if name in used]


def blur(it: Pair) -> Blur | None:
    for at, (one, other) in enumerate(zip(it.then.steps, it.now.steps, strict=True)):
        if _is_drawn_otherwise(it, at):
            return Blur(later=it.later(at), rank=it.rank)
        if differing(one.gradients, other.gradients):
            if (one.draws_inside or _draws_outside(one)) and lost_generators(it, at):
                return Blur(later=it.later(at), rank=it.rank)
            rounded = comparison.rounding(it.then, it.now)
            return rounded and Blur(later=it.later(at), rank=it.rank, rounding=rounded[1])
    return None


def _begins_epoch(step: Step) -> bool:
    return step.place is not None and step.place.begins_epoch


def _draws_outside(step: Step) -> bool:
    """Each iteration of a loader draws a seed, also if nothing uses it."""
    return step.draws_after or (step.draws_before and not _begins_epoch(step))


def _has_other_inputs(one: Step, other: Step) -> bool:
    return any(map(differing, one.inputs, other.inputs[-len(one.inputs) :]))


def _has_other_samples(one: Step, other: Step) -> bool:
    """The last batch of a loader need not be the one of this step, so equal inputs count more."""
    if one.place is None or other.place is None or (any(one.inputs) and not _has_other_inputs(one, other)):
        return False
    return one.place.samples != other.place.samples


def _has_same_samples(one: Step, other: Step) -> bool:
    return one.place is not None and other.place is not None and one.place.samples == other.place.samples != ""


def _begins_again(it: Pair) -> bool:
    early, first = (it.then.early or Moment()).inputs, it.now.steps[0].inputs
    return bool(early and first and early[0]) and any(not differing(early[0], other) for other in first)


def _is_drawn_otherwise(it: Pair, at: int) -> bool:
    """Return whether the batch of this step differs, and random numbers alone explain that.

    They do for the same samples with an augmentation, for another order of a whole epoch, and for a batch that is drawn
    without a loader.
    Drawing the batches of the first steps again repeats the training, and so does not count.
    """
    one, other = it.then.steps[at], it.now.steps[at]
    if not _has_other_inputs(one, other) and not _has_other_samples(one, other):
        return False
    if one.place is None or other.place is None:
        is_drawn = (one.draws_before or one.draws_after) and bool(lost_generators(it, at))
        return is_drawn and not _begins_again(it)
    if _has_same_samples(one, other):
        return one.place.has_workers or any(map(_draws_outside, it.then.steps))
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
    every = [*(_loss(it, each) for each in (*differences, *_of_further_optimizers(it))), *_of_copies(it)]
    if blurred is not None and blurred.later < it.later(0):  # only the rank that has saved has seen that step
        every = [loss for loss in every if not _may_be_blur(loss)]
    found: dict[Cause, Loss] = {}
    for loss in sorted((*every, *_of_position(it)), key=lambda it: it.later):
        found.setdefault(loss.cause, loss)
    return list(found.values())


def _may_be_blur(loss: Loss) -> bool:
    return loss.cause in ("weights", "optimizer") and loss.values != "missing"


def is_undecided(found: Iterable[Loss], blurred: Blur | None) -> bool:
    """Return whether steps that no rank has recorded, before a save in the background, may explain these losses."""
    return blurred is not None and all(_may_be_blur(it) and it.later >= blurred.later > 1 for it in found)


def _of_further_optimizers(it: Pair) -> Iterator[comparison.Difference]:
    """Their state and their weights are as the resume has left them, also after a blur."""
    for at, (one, other) in enumerate(zip(it.then.steps, it.now.steps, strict=True)):
        if at and it.is_first_update(at):
            own = {name: one.weights[name] for name in one.updated.values() if name in one.weights}
            then = Recording(moments=[Moment(weights=own, optimizer=one.optimizer)])
            found = comparison.differences(it.rank, then, Recording(moments=[other]), None)
            yield from (replace(each, moment=at) for each in found)


def _of_copies(it: Pair) -> Iterator[Loss]:
    """Yield the lost tensors that began as a copy of a weight and have moved since, such as an average."""
    early, then, now = it.then.early or Moment(), it.then.steps[0].variables, it.now.steps[0].variables
    weights: dict[str, list[Sketch]] = {}
    for weight in (each for step in (early, *it.then.steps) for each in step.weights.values() if each.kind == "tensor"):
        weights.setdefault(shape_of(weight), []).append(weight)
    for name in differing(then, now):
        began = early.variables.get(name)
        if began is None or name not in now or is_same(began, then[name]):
            continue
        if any(distance(began, each) < COPY * math.hypot(*each.numbers) for each in weights.get(shape_of(began), ())):
            yield Loss(cause="weights", rank=it.rank, later=it.later(0), part="variables", name=name)


def _loss(it: Pair, difference: comparison.Difference) -> Loss:
    part, name, at = difference.part, difference.name, difference.moment
    cause: Cause = "result"
    if part == "inputs":
        cause = "data"
    elif ".param_groups[" in name and part == "optimizer":  # a schedule may set the momentum too
        rates = differing(_ending(it.then.steps[at].optimizer, _RATE), it.now.steps[at].optimizer)
        cause = "learning rate" if rates else "optimizer"
    elif _is_resumed(it, difference):  # a compiled step shows its weights only in its optimizer
        cause = "optimizer" if part == "optimizer" and ".state[" in name else "weights"
    loss = Loss(cause=cause, rank=it.rank, later=it.later(at), part=part, name=name, values=difference.values)
    if cause != "data":
        return loss
    has_same_samples = _has_same_samples(it.then.steps[at], it.now.steps[at])
    return replace(loss, begins_again=_begins_again(it), has_same_samples=has_same_samples)


def _is_resumed(it: Pair, difference: comparison.Difference) -> bool:
    """Return whether no recorded update has changed this value."""
    part, at = difference.part, difference.moment
    is_own = part == "optimizer" or difference.name in it.then.steps[at].updated.values()
    return part != "gradients" and (at == 0 or (is_own and it.is_first_update(at)))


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

    behind = [name for name in moved if now[name].numbers < then[name].numbers]
    if not _follows_schedule(it):
        plateaus = late_plateaus(it)
        yield from (lost("learning rate", name) for name in behind if name.endswith(_SCHEDULE) and name not in plateaus)
    yield from (lost("data", name) for name in behind if _EPOCH.fullmatch(name))
    schedulers = {name.removesuffix(_SCHEDULE) for name in moved if name.endswith(_SCHEDULE)}
    counters = [name for name in moved if name.rpartition(".")[0] not in schedulers]
    if all(is_same(early[name], now[name]) for name in counters):  # it would train all epochs again
        yield from (lost("data", name) for name in counters if name.isidentifier())


def is_lightning(it: Pair) -> bool:
    return any(name.startswith("trainer.fit_loop.") for name in it.then.steps[0].variables)


def late_plateaus(it: Pair) -> list[str]:
    """Return the positions of Lightning's ReduceLROnPlateau that lack one update. It saves before that update, and no
    script can change this."""
    then, now = it.then.steps[0].variables, it.now.steps[0].variables
    names = [name.replace(".num_bad_epochs", _SCHEDULE) for name in _ending(then, ".num_bad_epochs")]
    return [name for name in names if name in then and distance(then[name], now.get(name)) == 1 and is_lightning(it)]


def _follows_schedule(it: Pair) -> bool:
    """Return whether the rate changes in these steps, and alike in both rounds. A schedule may have its own offset."""
    then, now = ([_ending(step.optimizer, _RATE) for step in take.steps] for take in (it.then, it.now))
    first = [rates for at, rates in enumerate(then) if it.then.steps[at].updated == it.then.steps[0].updated]
    return then == now and first[0] != first[-1]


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
    return [] if blurred else list(dict.fromkeys(re.sub(r"((self\.)?\w+).*", r"\1", name) for name in kept))
