"""A launcher of an earlier release restarts its workers after its installation was replaced with this version."""

import shutil
import subprocess
import sys

import pytest

from tests.releases import HERE, check_out
from tests.support.e2e.versioned import LAUNCHER
from tests.support.paths import ROOT
from tests.support.slow import slow


def replace_folder(target, source):
    """Running processes write bytecode into both folders, so a complete copy takes the target's place by a rename."""
    copy = shutil.copytree(source, target.with_suffix(".new"), ignore=shutil.ignore_patterns("*.pyc.*"))
    target.rename(target.with_suffix(".old"))
    copy.rename(target)


@pytest.fixture
def upgraded_job(jobs, version, tmp_path):
    """Return a function that runs upgraded.py to its end, and returns the console of its second round."""
    if sys.version_info < (3, 11):
        pytest.skip("the releases need Python 3.11")
    installation = tmp_path / "release"
    try:
        env = check_out(version, installation)
    except subprocess.CalledProcessError:
        pytest.skip("this checkout does not have the release")

    def run(kind, *options):
        script = shutil.copy(HERE / "upgraded.py", jobs.directory)
        words = ("--standalone", "--nproc-per-node=2", "--max-restarts=1", *options, script, kind)
        node = jobs.start("a", *LAUNCHER, *words, env=env, directory=jobs.directory)
        jobs.until(lambda: "waiting for the upgrade" in node.text(), "step 4")
        for package in ("client/rdzv", "rendezvousd"):
            replace_folder(installation / package, ROOT / package)
        (jobs.directory / "upgraded").touch()
        assert node.ends() == 0
        return node.text().partition("round 2:")[2]

    return run


@pytest.mark.parametrize("version", ["0.11"])
@pytest.mark.parametrize(
    ("option", "hook"),
    [
        ("--start-method=zygote", "rdzv.page.counting"),
        slow("--start-method=exec", "rdzv.page.counting"),
        ("--progress=optimizer", "rdzv.api.reporting"),
    ],
)
def test_the_new_workers_report_their_steps(upgraded_job, option, hook):
    last_lines = [line for line in upgraded_job("plain", option).splitlines() if "trained with" in line]
    assert [hook in line for line in last_lines] == [True, True]


@pytest.mark.parametrize("version", ["0.11"])
def test_the_new_workers_resume_from_the_snapshot_of_the_old_ones(upgraded_job):
    console = upgraded_job("rescued", "--rescue")
    assert "resuming from the snapshot of step 3" in console
    assert "step 4 is the same as before the failure" in console
    assert console.count("trained with 1 samplers") == 2
