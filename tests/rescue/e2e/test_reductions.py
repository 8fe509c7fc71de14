"""A resume hides neither an error of DDP nor replicas that differ."""

import re

import pytest

from tests.support.e2e.harness import RDZVRUN, WORKERS
from tests.support.slow import slow


def train(jobs, *words, options=(), workers=2, name="a"):
    """Return the exit code, the console, and the weights of each rank."""
    folder = jobs.directory / f"run-{name}"
    folder.mkdir()
    fixed = ("--standalone", f"--nproc-per-node={workers}", "--rescue", "--max-restarts=2", "--outage-timeout=0")
    node = jobs.start(name, str(RDZVRUN), *fixed, *options, str(WORKERS / "ddp_habits.py"), *words, directory=folder)
    return node.ends(), node.text(), [path.read_text() for path in sorted(folder.glob("weights-*"))]


@pytest.mark.parametrize(
    ("driver", "habit", "interval"),
    [
        ("loop", "unused", 0),
        slow("loop", "unused_on_one", 0),
        slow("point", "unused", 0),
        slow("trainer", "unused", 60),
        slow("lightning", "unused", 0),
    ],
)
def test_a_step_that_ddp_has_not_reduced_is_not_saved(jobs, driver, habit, interval):
    code, console, _ = train(jobs, driver, habit, options=[f"--rescue-interval={interval}"])
    assert code != 0
    assert "find_unused_parameters" in console
    assert not re.search(r"(resuming from|rescued).*(step |checkpoint-)6", console)


@pytest.mark.slow
@pytest.mark.parametrize(("driver", "interval"), [("loop", 0), ("trainer", 60)])
def test_such_a_last_step_ends_the_job_as_under_torchrun(jobs, driver, interval):
    code, console, _ = train(jobs, driver, "unused_at_end", options=[f"--rescue-interval={interval}"])
    assert code == 0
    assert "DDP has not finished the reduction" in console


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "options"), [(2, []), (3, ["--bad-numbers=warn"])])
def test_replicas_that_differ_in_a_restored_step_are_named(jobs, workers, options):
    code, console, weights = train(jobs, "loop", "drifts", "8", workers=workers, options=options)
    assert (code, len(set(weights))) == (0, 2)
    assert re.search(r"in the restored step \d, `.*` of rank 1 is no longer that of the other ranks", console)


@pytest.mark.slow
def test_a_majority_heals_them_as_it_would_without_the_restart(jobs):
    code, _, weights = train(jobs, "loop", "drifts_until_healed", "8", workers=3)
    assert (code, len(set(weights))) == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("habit", ["no_sync", "local_sgd", "ignored"])
def test_replicas_that_differ_on_purpose_resume_exactly(jobs, habit):
    *_, wanted = train(jobs, "loop", habit, name="calm")
    code, console, weights = train(jobs, "loop", habit, "8")
    assert (code, weights, len(set(weights))) == (0, wanted, 2)
    assert "resuming from" in console
    assert "no longer that of the other ranks" not in console
