"""The last lines of a rehearsal. Pure."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import replace
from statistics import median

from rdzv.rehearsal.comparison import Difference
from rdzv.rehearsal.conclusion import SHOWN, Conclusion, failed, unfinished
from rdzv.rehearsal.records import COMPARED, LENGTH
from rdzv.rescue.storage.core.retention import Medium
from rdzv.rescue.worker.budget import spent
from rdzv.rescue.worker.budget.spent import Spent
from rdzv.rescue.worker.rehearsal import GAP, RESUME
from rdzv.rescue.worker.rehearsal.records import BATCHES, Take
from rdzv.rescue.worker.stores.slots import cover
from rendezvousd.common.durations import fine_duration
from rendezvousd.common.text import listed, size_text
from rendezvousd.common.text_tags import STEPPING_ASIDE

_PARTS = {
    "weights": "the weight",
    "optimizer": "the optimizer's",
    "inputs": "the input of",
    "random": "the random state of",
    "buffers": "the buffer",
    "gradients": "the gradient",
    "data": "the loader's",
    "variables": "the variable",
}
_AFTER_GAP = "also the same after steps that were not saved, as in a healthy job"
_SEE_ABOVE = 'a line above that begins with "rdzv:" has the reason'
_LOOP = "a loop needs `for i, batch in rdzv.batches(state, loader):`"
_DATA = (
    "return this state from `state_dict()` of the data set, and set it in `load_state_dict()`. If it is only a cache, "
    "use `functools.cache`"
)

SLOTS_WITH_BUCKET = 3


def with_bucket(found: Conclusion, bucket: str, problem: str) -> Conclusion:
    """Add the result of the bucket's trial. A problem fails a rehearsal that has passed."""
    if problem and found.is_same:
        return failed(problem, "the training itself is the same after a rescue", *found.lines[1:])
    line = problem or f"this node can list, write, read and delete in {bucket}"
    return Conclusion(found.is_same, (*found.lines, line), found.is_open)


def ended_early(after: int, *, has_restarted: bool) -> Conclusion:
    if has_restarted:
        return failed(f"after the restart, the script ended before it had repeated {COMPARED} steps")
    return failed(
        f"the script ended before --rescue had followed {after} steps and {BATCHES} batches of each loader process, "
        f"and {COMPARED} more steps were recorded",
        f"cure: train for longer, or lower --rehearse-after or num_workers, unless {_SEE_ABOVE}",
        _LOOP,
    )


def apart(ranks: Sequence[int]) -> Conclusion:
    return failed(
        f"{listed([f'rank {it}' for it in ranks], SHOWN)} made fewer updates than the others, which waited in vain",
        "cure: let all ranks skip the same updates, or --rescue cannot save this training",
    )


def without_rescue(problem: str) -> Conclusion:
    if problem == "not saved":
        return failed("--rescue could not save this training", _SEE_ABOVE)
    return failed("--rescue does not follow this training", f"{_SEE_ABOVE}; {_LOOP}")


def steps_aside(alert: str) -> Conclusion:
    cause = alert.removeprefix(STEPPING_ASIDE).partition(". The snapshot of step ")[0]
    return failed("after a failure, --rescue would step aside", cause)


def same(then: Take, ranks: int, rounding: float | None, harmless: Sequence[str]) -> Conclusion:
    steps = f"the {COMPARED} steps after the rescue" + (f" of step {then.step}" if then.step is not None else "")
    lines = [f"rehearsal passed: the training is the same on {ranks} rank{'s' * (ranks > 1)}, in {steps}"]
    if rounding is None:
        lines.append("bit-equal: inputs, weights, gradients, optimizer, buffers and random state")
    else:
        lines += [
            "bit-equal: the resumed weights and optimizer, inputs and random state",
            f"the gradients differ by {rounding:.0e} of their size, as with nondeterministic kernels, so later weights "
            "were not compared; torch.use_deterministic_algorithms(True) compares all",
        ]
    if harmless:
        lines.append(f"not restored, without effect on these steps: {listed(harmless, 2 * SHOWN)}")
    if then.handles:
        lines.append(f"left to each process, and not compared: {listed(then.handles, 2 * SHOWN)}")
    return Conclusion(True, tuple(lines))


def after_kill(passed: Conclusion, then: Take, now: Take, ranks: int) -> Conclusion:
    """`then` has the rescue, three steps after which a worker was killed. `now` has the next round's first step."""
    is_early = then.step is not None and now.step is not None and now.step <= then.step
    if not is_early and (then.style == "point" or RESUME in now.events):
        return _with_line(passed, "a worker was killed inside a step, and the job has resumed there")
    cure = "cure: use two workers or more, because a survivor saves the step" if ranks == 1 else _SEE_ABOVE
    return failed("after a kill inside a step, the job goes back to its last checkpoint", cure)


def also_same(passed: Conclusion, then: Take) -> Conclusion:
    if GAP in then.passed and _AFTER_GAP not in passed.lines:
        passed = _with_line(passed, _AFTER_GAP)
    events = " and ".join(sorted(then.passed - {GAP}))
    if not events or any(line.endswith(f"past the first {events}") for line in passed.lines):
        return passed
    return _with_line(passed, f"also the same after the rescue of step {then.step}, past the first {events}")


def _with_line(it: Conclusion, line: str) -> Conclusion:
    return Conclusion(True, (*it.lines, line))


def differs(it: Difference, then: Take, first_step: int | None) -> Conclusion:
    """`first_step`: the first one that has ended after the restart."""
    if then.step is not None and first_step is not None and it.order[:2] == (0, 0):
        if first_step < then.step:
            cure = "cure: load the file of rdzv.rescue_point() at the start" if then.style == "point" else _SEE_ABOVE
            return failed(f"the script went on with step {first_step}, and not after step {then.step}", cure)
        if first_step > then.step + 1:
            return unfinished(
                f"the script went on with step {first_step}, so it has loaded a checkpoint that is newer than the "
                f"rescue of step {then.step}; choose a --rehearse-after that no checkpoint follows within two steps"
            )
    later = 1 + it.moment // then.updates
    step = f"step {later} after the rescue" if then.step is None else f"step {then.step + later}"
    name = f"len({it.name.removesuffix(LENGTH)})" if it.name.endswith(LENGTH) else it.name
    lines = [f"first difference: {_PARTS[it.part]} {name}{f' ({it.values})' * bool(it.values)}"]
    lines[0] += f", on rank {it.rank} in {step}"
    if others := [other for other in it.suspects if other != it.name.removesuffix(LENGTH)]:
        lines.append(f"not restored: {listed(others, SHOWN)}")
    cure = _DATA if it.is_in_data else _cure(it, then.style)
    return failed("the training differs after a rescue", *lines, f"cure: {cure}")


def _cure(it: Difference, style: str) -> str:
    is_held = it.moment == 0 and it.part in ("weights", "optimizer", "buffers") and ".param_groups" not in it.name
    name = it.name if it.part == "variables" else it.owner if is_held else next(iter(it.suspects), "")
    if it.part == "random" and style == "point":
        return "pass an rdzv.State, which has the random state: `rdzv.rescue_point(path, state)`"
    if name and (style != "trainer" or it.part == "variables" or is_held):
        return _declaration(name, style, is_object=is_held)
    if it.part in ("inputs", "random"):
        return (
            "make the batches depend only on the epoch and the step: call `sampler.set_epoch(epoch)`, seed each "
            "sample's random numbers, and keep no batch from one step to the next"
        )
    return "set `torch.manual_seed(0)` before the script makes its models, and put all that a step changes in its state"


def _declaration(path: str, style: str, *, is_object: bool) -> str:
    """Return the line that makes a rescue carry the value at this path."""
    root = re.findall(r"(?:self\.|state\.)?\w+", path)[0]
    name = root.rpartition(".")[2]
    if style == "trainer":
        return "keep it in the model, with `model.register_buffer(name, tensor)`, or in an attribute of a callback"
    if root.startswith("state.") and style == "point" and is_object:
        return f"a rescue point saves {root} of one rank only; {_LOOP} to keep that of each"
    if root.startswith("state."):
        return (
            f"{root} is declared, but this part is not restored: return it from `state_dict()`, and write "
            f"`{name}=rdzv.PerRank({name})` if the ranks differ"
        )
    if style == "point":
        return f"add `{name}={root}` to rdzv.rescue_point(), and load it at the start"
    is_rebound = path == root and not is_object
    return f"add `state.{name} = {root}` before the loop" + f", and use state.{name} from there on" * is_rebound


def of_cover(then: Take, *, has_bucket: bool) -> list[str]:
    """`has_bucket`: the real job has one, and then always makes snapshots."""
    setup = then.setup
    if setup is None:
        return []
    if has_bucket:
        setup = replace(setup, medium=Medium.BUCKET, disk_bytes=math.inf, slots=setup.slots or SLOTS_WITH_BUCKET)
    return [cover.line(setup), cover.needs(setup)]


def costs(then: Take, now: Take, killed_at: float) -> str:
    """The first times of a round include its start."""
    followed = then.followed_s[2:] or then.followed_s[1:] or then.alone_s
    step, alone = (fine_duration(then.updates * median(it)) for it in (followed, then.alone_s))
    return (
        f"a step takes {step} with --rescue and {alone} without; a rescue takes {fine_duration(then.save_s)}, "
        f"and a restart {fine_duration(now.moments[0].at - killed_at)} until the next update"
    )


def budget(rounds: Sequence[Sequence[Spent]], factor: int) -> list[str]:
    """Return the most that a rank of this node has spent. Only the first round begins without a restore."""
    every = [it for ranks in rounds for it in ranks]
    stepped = max(every, key=lambda it: (it.steps, it.steps_s))
    step_s = stepped.steps_s / stepped.steps if stepped.steps else None
    loaders = [it.loader for it in every if it.loader is not None]
    figures = {
        "a step": (step_s, spent.step_limit_s(stepped.script_s)),
        "the longest pause": (max(it.pause_s for it in every), spent.PAUSE_S),
        "the start of an epoch": (max(filter(None, (it.epoch_s for it in every)), default=None), spent.EPOCH_S),
        "before the second step": (max(it.start_s for it in rounds[0]), spent.START_S),
        "a loader process": (max((it[0] for it in loaders), default=None), spent.LOADER_S),
    }
    texts = {
        name: "not seen" if seconds is None else f"{fine_duration(seconds)} (budget {fine_duration(factor * limit)})"
        for name, (seconds, limit) in figures.items()
    }
    if loaders:
        used, limit = max(it[1] for it in loaders), factor * spent.LOADER_BYTES
        texts["a loader process"] += f", and {size_text(used)} (budget {size_text(limit)})"
    return ["the CPU time of --rescue in the training thread:", *(f"  {name}: {it}" for name, it in texts.items())]


def written(paths: Sequence[str]) -> str:
    if not paths:
        return "the script has written no file on this node"
    return f"the script has written {listed(paths, 2 * SHOWN)}; remove what the real job must not find"
