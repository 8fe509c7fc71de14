"""The fixed seeds of CI. Several lives run at a time, and each test waits for its own."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.lives import printing
from tests.lives.forking.interpreters import Interpreters
from tests.lives.life import LONG_INTERVAL, Event, Life, after_own_checkpoint, draw
from tests.lives.programs.habits.habit import DRIVERS
from tests.lives.programs.program import Program
from tests.lives.trial import try_life
from tests.support.slow import slow

AT_A_TIME = 4
# Release 0.9 fails the first row. The second one adds other habits, events and ways to continue.
RIGHT = (1, 6, 11, 22, 27, 62, 72, 154, 161, 198, 212, 227, 258, 272, 294, 329, 335, 402, 512)
RIGHT += (20, 41, 53, 175, 229, 305, 373)
RIGHT += (2602,)  # its ranks copy one step in different hooks
RIGHT += (1799170626, 1799170672)  # a stream of Lightning at another size; an evaluation that steps aside
RIGHT += (7000, 7007)  # `betas` from a sharded checkpoint; a job that ends in place of stepping aside again
# Only `.ci/run slow` runs these.
SLOW = (11, 27, 62, 72, 161, 212, 258, 272, 294, 335, 402, 512, 20, 41, 175, 229, 305, 373, 1799170626, 1799170672)
SLOW += (7000, 7007, 9016)
# The rules that each seed breaks, and the fault behind that.
WRONG = {9016: ("hangs", "a new node cannot join a running job whose --rescue-from=PATH has been deleted")}
OWN_CHECKPOINTS = {
    f"{driver}-{habit}": Program(driver).plus("dropout").plus("own_resume").plus(habit)
    for driver in DRIVERS.split()
    for habit in ("checkpoints", "checkpoints_at_last_batch", "checkpoints_by_epoch")
}

# The shrunk lives of faults that a search has found.
SHRUNK = {
    "event of an early stop": Life(
        Program("loop").plus("own_resume").plus("one_flag_for_two_stops"),
        (Event("replace_warned_host", 0, 26, "gradients"),),
        nodes=2,
    ),
    "refused evaluation": Life(
        Program("loop").plus("only_evaluates").plus("baseline_is_first_best"),
        (Event("sigterm_all", 0, 17, "gradients"), Event("evaluate")),
        way="lineage",
    ),
    "patience of a finished trainer": Life(
        Program("trainer")
        .plus("folds")
        .plus("own_folders")
        .plus("checkpoints")
        .plus("early_stopping")
        .plus("saves_the_trainer"),
        (Event("kill_worker", 1, 5, "gradients"),),
    ),
    "count of Lightning through two epochs": Life(
        Program("lightning").plus("stream").plus("own_resume").plus("checkpoints_at_last_batch"),
        (Event("sigterm_launchers", 0, 19, "gradients"), Event("delete_rescues"), Event("kill_worker", 0, 24, "begin")),
        interval=LONG_INTERVAL,
        way="requeue",
    ),
    "checkpoint that the record has lost": Life(
        Program("lightning").plus("fsdp2").plus("checkpoints").plus("overwritten_checkpoint"),
        (Event("empty_rescue_folder", 0, 14, "gradients"), Event("kill_worker", 0, 18, "gradients")),
        interval=LONG_INTERVAL,
    ),
    "file of lost steps after an early stop": Life(
        Program("trainer").plus("evaluation_first").plus("early_stopping").plus("own_resume").plus("metrics_in_json"),
        (Event("sigterm_launchers", 0, 19, "gradients"), Event("delete_rescues")),
    ),
    "estimated length at another size": Life(
        Program("trainer").plus("estimated_length"), (Event("lose_warned_host", 0, 20, "updated", 1),), nodes=2
    ),
}


class KnownFault(Exception):
    pass


def life_of(seed):
    if seed in OWN_CHECKPOINTS:
        return after_own_checkpoint(Life(OWN_CHECKPOINTS[seed], interval=LONG_INTERVAL), random.Random(seed))
    return SHRUNK.get(seed) or draw(seed)


@pytest.fixture(scope="module")
def trials(request):
    seeds = [it.callspec.params["seed"] for it in request.session.items if it.module is request.module]
    with Interpreters() as interpreters, ThreadPoolExecutor(AT_A_TIME) as pool:

        def run(life):
            return try_life(life, interpreters.python(life.program.driver))

        yield {seed: pool.submit(run, life_of(seed)) for seed in seeds}
        pool.shutdown(cancel_futures=True)


def expected_failure(seed):
    _, fault = WRONG[seed]
    marks = [pytest.mark.xfail(reason=fault, raises=KnownFault, strict=True)]
    if seed in SLOW:
        marks.append(pytest.mark.slow)
    return pytest.param(seed, marks=marks)


@pytest.mark.parametrize(
    "seed",
    [
        *map(expected_failure, WRONG),
        *(slow(seed) if seed in SLOW else seed for seed in RIGHT),
        *OWN_CHECKPOINTS,
        *SHRUNK,
    ],
)
def test_a_life_ends_as_its_program_does_without_us(trials, seed):
    trial = trials[seed].result()
    rules, _ = WRONG.get(seed, ("", ""))
    if rules and trial.verdict.rules == rules.split(", "):
        raise KnownFault(printing.headline(trial))
    print(printing.consoles(trial), printing.reproduction(trial))
    assert trial.history.kinds(), "no event has happened"
    assert trial.verdict.rules == [], printing.headline(trial)
