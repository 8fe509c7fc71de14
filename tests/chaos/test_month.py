"""The short forms of the month's benchmark: six overlapping faults in a public program, and three calm events."""

import importlib.util

import pytest

from tests.bench.__main__ import parse
from tests.bench.month import checks, command
from tests.bench.month.calm import command as calm
from tests.bench.month.calm import results
from tests.bench.month.calm.events import FAULTS
from tests.bench.month.calm.record import FILE_NAME, Record
from tests.bench.month.record import read
from tests.chaos import sandbox


@pytest.mark.slow
@pytest.mark.system(sandbox.missing())
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("program", "package"), [("torchtitan", "torchtitan"), ("sft", "trl")])
def test_a_short_month_changes_no_training(program, package, tmp_path):
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"needs {package}: .ci/run packages")
    options = parse(["month", "--short", "--seed=1", "--side=ours", f"--program={program}", f"--runs={tmp_path}"])
    command.run(options)
    (record,) = command.saved(options)
    assert list(checks.violations(record)) == []
    assert len(record.blows) == 6


@pytest.mark.slow
@pytest.mark.system(sandbox.missing())
@pytest.mark.timeout(1200)
def test_a_short_calm_month_restarts_workers_only_for_its_faults(tmp_path):
    calm.run(parse(["month", "--calm", "--short", "--endpoint=node", "--side=plain", f"--runs={tmp_path}"]))
    record = read(tmp_path / "calm-1-node" / FILE_NAME, Record)
    assert record.error == ""
    assert tuple(event for event, cost in results.costs(record).items() if cost.has_restarted) == FAULTS
