"""No more steps are repeated than the job had stated, none is left out, and the only copy of a training stays."""

import re
from dataclasses import dataclass, field

from tests.lives.life import GROWTH
from tests.lives.oracle.problem import Problem
from tests.lives.oracle.stepping_aside import is_refused, rounds_after
from tests.lives.oracle.stretches import stretches_of

PLANNED = ("sigterm_launchers", "sigterm_all", "replace_warned_host", "lose_warned_host", GROWTH)
OF_HOSTS = ("replace_killed_host", "lose_host")
KILLING_ALL = ("kill_all_hosts", "sigterm_before_long_step")  # no launcher lives to print the path of the rescue
LOST_END = "finished before its files were lost"
FIRST_STEPS = 5
MISSED_STOP = re.compile("the last step was not saved|no step has ended in time for the stop")
HARMLESS_ACTS = {"copy_folder", "move_folder", "run_sibling", "evaluate", "edit_script"}


@dataclass
class _Training:
    kept: int = 0  # the step that the job has promised to keep
    furthest: int = 0
    weights: dict[int, str] = field(default_factory=dict)
    circumstances: set[str] = field(default_factory=set)  # since that promise


def problems_of_progress(jobs, program, after_aside=()):
    """`after_aside`: the jobs before which an evaluation of their run has stepped aside, as they would have."""
    trainings = [_Training() for _ in range(program.trainings)]
    lost_files = set()
    for job in jobs:
        for training in trainings:
            _note_acts(job.acts, training)
        if any(job is other for other in after_aside):
            _release(trainings)
        restarts = rounds_after(job)
        for stretch in stretches_of(job):
            if stretch.start.round in restarts:
                restarts.remove(stretch.start.round)
                _release(trainings)
            training = trainings[stretch.start.training]
            if stretch.first is not None:
                training.circumstances |= lost_files
                yield from _problems_of_start(stretch, training, program)
                training.kept = min(training.kept, stretch.first - 1)
                training.circumstances = set()
            _note_steps(stretch, training, program)
            for happening in stretch.happenings():
                if happening.event.kind == "empty_rescue_folder":
                    lost_files.add(happening.event.kind)
                _note(happening, stretch, trainings, program, has_lost_files=bool(lost_files))
        if restarts or is_refused(job):
            _release(trainings)


def _note_steps(stretch, training, program):
    if program.has("numbered_folder") and program.has("estimated_length"):
        training.circumstances.add("another folder and length")
    if program.has("queue_of_shards") or program.has("resume_with_the_rest"):
        training.circumstances.add("cuts its data")
    training.furthest = max(training.furthest, stretch.last)
    training.weights |= stretch.weights
    if stretch.has_finished:  # it may repeat its last interval, but it does not begin again
        training.kept = max(training.kept, 2)
        if program.has("numbered_folder") or program.has("estimated_length"):
            training.circumstances.add("finished with another set-up")


def _release(trainings):
    """The job has stepped aside, so no earlier step must stay."""
    for training in trainings:
        training.kept = 0


def _note_acts(acts, training):
    training.circumstances.update(acts)
    if "kill_all_hosts" in training.circumstances and training.circumstances & {"move_folder", "copy_folder"}:
        training.circumstances.add("killed in another folder")
    if "delete_rescues" in acts:
        training.kept = 0


def _note(happening, stretch, trainings, program, *, has_lost_files):
    kind = happening.event.kind
    present = trainings[happening.report.training]
    if kind in (*OF_HOSTS, "kill_all_hosts"):
        present.kept = 0  # the last promise may have been about their memory
    present.kept = max(present.kept, kept_step(happening, stretch, program))
    for training in trainings:
        training.circumstances.add(kind)
        if kind in PLANNED and _has_line_after_stop(program) and MISSED_STOP.search(stretch.job.console):
            training.circumstances.add("stopped before a later line")
        if kind in KILLING_ALL and program.has("new_folder"):
            training.circumstances.add("killed in another folder")
        if kind == "kill_all_hosts" and has_lost_files:
            training.kept = 0
    has_finished = happening.report.place == "finished"
    if kind == "empty_rescue_folder":
        for training in trainings[: happening.report.training + has_finished]:
            training.circumstances.add(LOST_END)
    elif has_finished and any(LOST_END in training.circumstances for training in trainings):
        present.circumstances.add(LOST_END)  # it may depend on the training that is repeated before it


def _is_own_first_step(stretch):
    return stretch.own_start() and "has finished no step that --rescue can save" in stretch.job.console


def _has_line_after_stop(program):
    return program.has("ends_by_break") and (program.has("saves_at_sigterm") or program.has("saves_at_a_stop"))


def kept_step(happening, stretch, program):
    """Return the step that must outlast an event, by the job's status at that moment."""
    kind = happening.event.kind
    stated = happening.statement.in_updates(program.iterations)
    step = happening.report.step
    if kind == "kill_all_hosts":
        return stated.written_step or 0
    if kind in PLANNED and happening.report.place != "finished":
        # The stop has come before its backward pass. Only a resumed first step must be finished then.
        is_early = stretch.last_gradients < step and bool(stretch.last_gradients or _is_own_first_step(stretch))
        is_untrained = program.driver == "loop" and is_early
        return step - (is_untrained or _has_line_after_stop(program))  # the job need not name the loss of one step
    cost = stated.host if kind in OF_HOSTS else stated.worker
    if cost is None:
        # The status may be empty. The manual still promises that a worker's death leaves one of the first steps.
        return 2 if kind not in OF_HOSTS and step > FIRST_STEPS else 0
    if stated.memory_step and stated.worker:
        # The status names its snapshot exactly, and only estimates the steps since then.
        step = min(step, stated.memory_step + stated.worker + 1)
    # The status counts a step from its vote on, and the script from its first line.
    return step - cost - (0 if stated.written_step is None else 1)


def _problems_of_start(stretch, training, program):
    def problem(rule, text):
        where = f"round {start.round} of a job of the run `{stretch.job.run}` begins training {start.training}"
        text = f"{where} with step {stretch.first}, {text}, after {sorted(training.circumstances)}"
        return Problem(rule, text, stretch.job.console, frozenset(training.circumstances))

    start = stretch.start
    # A trainer runs its saved step once more.
    resumed = stretch.first - (1 if program.driver == "loop" else 0)
    if resumed < training.kept:
        has_lost_all = stretch.own_start() and HARMLESS_ACTS & training.circumstances
        yield problem("only copy" if has_lost_all else "repeats", f"although step {training.kept} was to stay")
    if stretch.first > training.furthest + 1:
        yield problem("skips", f"although the run had only got to step {training.furthest}")
    is_complete = not (program.has("resume_of_weights_only") or program.has("second_optimizer"))
    repeated = stretch.weights.get(start.step)
    if is_complete and resumed < start.step and repeated and repeated != training.weights.get(start.step, repeated):
        yield problem("behind checkpoint", f"and does not get the weights of the loaded step {start.step} again")
