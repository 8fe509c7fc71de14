"""The short form of the month's benchmark: six overlapping faults in a public program, on hosts with private disks."""

import importlib.util

import pytest

from tests.bench.__main__ import parse
from tests.bench.month import checks, command
from tests.chaos import sandbox


@pytest.mark.slow
@pytest.mark.system(sandbox.missing())
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("program", "package"), [("torchtitan", "torchtitan"), ("sft", "trl")])
def test_a_short_month_changes_no_training(program, package, tmp_path):
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"needs {package}: make test-packages")
    options = parse(["month", "--short", "--seed=1", "--side=ours", f"--program={program}", f"--runs={tmp_path}"])
    command.run(options)
    (record,) = command.saved(options)
    assert list(checks.violations(record)) == []
    assert len(record.blows) == 6
