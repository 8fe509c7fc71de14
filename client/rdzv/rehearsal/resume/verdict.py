"""The last lines of a rehearsal of a script's own resume. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from rdzv.rehearsal.conclusion import SHOWN, Conclusion, failed, unfinished
from rdzv.rehearsal.records import COMPARED
from rdzv.rehearsal.resume.losses import Blur, Loss
from rendezvousd.common.checkpoints import Checkpoint
from rendezvousd.common.durations import fine_duration
from rendezvousd.common.text import listed, size_text

_LOST = {
    "weights": "the weights",
    "optimizer": "the optimizer's state",
    "learning rate": "the learning rate",
    "data": "the place in the data",
    "result": "something else that a step depends on",
}
_CURES = {
    "weights": "save `state_dict()` of each module that the training changes, and load it before the first step",
    "optimizer": "save `optimizer.state_dict()`, and load it on each rank after the optimizer is made",
    "learning rate": "save `scheduler.state_dict()` after its step, and load it and the optimizer after both are made",
    "data": (
        "save the epoch and the step, begin there, call `sampler.set_epoch(epoch)`, and skip the batches that are "
        "done; if the batches are drawn at random, save the state of that generator too"
    ),
    "result": "save all that the loss depends on, such as a counter, a second model or the state of a loss",
}
_OF_LIGHTNING = "Lightning begins an epoch's batches again; save at its end, or add rdzv's `RendezvousCallback`"
_OF_SAMPLES = (
    "the same indexes have given other data; seed what makes or splits the data set, and save each counter and "
    "generator that changes a sample"
)
_PARTS = {
    "weights": "the weight",
    "optimizer": "the optimizer's",
    "inputs": "the input of",
    "samples": "the samples of the batch",
    "buffers": "the buffer",
    "gradients": "the gradient",
    "variables": "the variable",
}
_OTHER_FOLDER = "cure: give the rehearsal another output folder"


@dataclass(frozen=True, kw_only=True)
class Seen:
    """What the comparison of one node has seen, apart from losses."""

    steps: int
    has_inputs: bool
    generators: tuple[str, ...] = ()  # that are not restored
    rank: int = 0  # the first one with these
    variables: tuple[str, ...] = ()  # not restored, and without effect
    is_lightning: bool = False
    has_late_plateau: bool = False


def _step(saved: Checkpoint, later: int = 0) -> int:
    return (saved.step or saved.mark) + later


def of_losses(losses: Sequence[Loss], saved: Checkpoint, seen: Sequence[Seen], *, has_arguments: bool) -> Conclusion:
    """`has_arguments`: the job has --resume-args."""
    first = losses[0]
    if first.cause == "failed load":
        return failed(
            "the script's load fails, and it goes on from nothing",
            f"rank {first.rank} cannot load {first.name}: {first.values}",
            "cure: mend that load, and let its error end the script",
        )
    if first.cause == "no load":
        cure = "check that --resume-args names the script's own option" if has_arguments else "or give --resume-args"
        return failed(
            "after a restart, the script starts from nothing",
            f"rank {first.rank} has not loaded {saved.path}" + f"; it looked for {first.name}" * bool(first.name),
            f"cure: {'' if has_arguments else 'load the newest checkpoint at the start, '}{cure}",
        )
    lines = []
    for it in losses:
        what = " ".join(filter(None, (_PARTS[it.part], it.name, it.values and f"({it.values})")))
        again = ", which is that of step 1 again" * it.begins_again
        lines += [
            f"{_LOST[it.cause]}: the first difference is {what}{again}, on rank {it.rank} in step "
            f"{_step(saved, it.later)}",
            f"  cure: {_cure(it, seen[0])}",
        ]
    if saved.lacks_optimizer:
        lines.append(f"{saved.path} has no optimizer; if a later checkpoint has one, give --rehearse-after its step")
    lost = listed([_LOST[it.cause] for it in losses], len(losses))
    return failed(f"the resume loses {lost}", *lines, *_random(seen), *_unseen(seen))


def _cure(loss: Loss, seen: Seen) -> str:
    if loss.has_same_samples:
        return _OF_SAMPLES
    return _OF_LIGHTNING if loss.cause == "data" and seen.is_lightning else _CURES[loss.cause]


def passed(saved: Checkpoint, blurred: Blur | None, seen: Sequence[Seen]) -> Conclusion:
    steps, ranks = min(it.steps for it in seen), saved.world_size
    inputs = ", inputs" * all(it.has_inputs for it in seen)
    lines = [
        f"rehearsal passed: the script resumes from its checkpoint of step {_step(saved)}, on {ranks} "
        f"rank{'s' * (ranks > 1)} and in {steps} compared step{'s' * (steps > 1)}"
    ]
    if blurred is None:
        lines.append(f"bit-equal: weights, optimizer, learning rate{inputs} and gradients")
    else:
        lines.append("bit-equal: the resumed weights and optimizer, and the learning rate")
        where = f"on rank {blurred.rank} in step {_step(saved, blurred.later)}"
        if blurred.rounding is not None:
            why = (
                f"the gradients differ by {blurred.rounding:.0e} of their size {where}, as with GPU kernels that round"
            )
        else:
            why = f"other random numbers change the training {where}"
        lines.append(f"{why}, so later weights were not compared")
    if variables := list(dict.fromkeys(name for it in seen for name in it.variables)):
        lines.append(f"not restored, without effect on these steps: {listed(variables, SHOWN)}")
    if seen[0].has_late_plateau:
        lines.append("Lightning saves before it updates ReduceLROnPlateau, so the resume lacks one update of that")
    return Conclusion(True, (*lines, *_random(seen), *_unseen(seen)))


def _random(seen: Sequence[Seen]) -> list[str]:
    return [
        f"the random state of {listed(it.generators, SHOWN)} differs on rank {it.rank}; for the same numbers, "
        "save that of each rank, as with `torch.get_rng_state()`, and restore it after all draws of the set-up"
        for it in seen
        if it.generators
    ][:1]


def _unseen(seen: Sequence[Seen]) -> list[str]:
    line = "not compared: the inputs, because the step is compiled as a whole, or calls no module"
    return [] if all(it.has_inputs for it in seen) else [line]


def resume_fails(cause: str) -> Conclusion:
    return failed("the script fails when it resumes", cause)


def ended(saved: Checkpoint | None, *, has_restarted: bool) -> Conclusion:
    if has_restarted:
        return failed("after the restart, the script ended before it had repeated the steps after its checkpoint")
    if saved is None:
        return failed(
            "the script ended without a checkpoint, so a failure would lose all its training",
            "cure: save the model and the optimizer at intervals, with torch, safetensors or a trainer",
        )
    return failed(
        f"the script ended without {COMPARED} steps after a checkpoint",
        "cure: save at intervals, and not only at the end",
    )


def saved_late(loss: Loss) -> Conclusion:
    return unfinished(
        f"the save in the background began only in step {loss.later} after its own, and other random numbers or "
        "rounding may have changed the weights until then; save in the main thread for a rehearsal"
    )


def refused(reason: str) -> Conclusion:
    return Conclusion(False, (*unfinished(reason).lines, _OTHER_FOLDER), is_open=True)


def of_save(seconds: float, size: int) -> str:
    return f"a save takes {fine_duration(seconds)}, and has {size_text(size)}"


def of_restart(stop_s: float, start_s: float, step_s: float) -> str:
    whole, stop, start, step = map(fine_duration, (stop_s + start_s + step_s, stop_s, start_s, step_s))
    return (
        f"a restart takes {whole}: {stop} until the new workers start, {start} for the script's set-up and load, and "
        f"{step} until its first update"
    )


def left(paths: Sequence[str]) -> str:
    if not paths:
        return "the rehearsal leaves no checkpoint"
    return f"the rehearsal leaves {listed(paths, 2 * SHOWN)}; the real job may resume from there"
