"""Directories that respond late or not at all, and a host on which no file can be created."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

import pytest

from rendezvousd.common.exit_codes import RUN_AGAIN
from tests.e2e.harness import JobHarness
from tests.e2e.speaking import SPEAKER, out_of, start

# Every Python of a node imports this. Creating a directory below $SLOW blocks until a file $SLOW.released exists.
_SLOW = """
import os, time
mkdir, slow = os.mkdir, os.environ["SLOW"]

def late(path, *args, **kwargs):
    while os.fspath(path).startswith(slow) and not os.path.exists(slow + ".released"):
        time.sleep(0.02)
    mkdir(path, *args, **kwargs)

os.mkdir = late
"""
# Every mount that may hold files of ours becomes read-only, for this command only.
_READ_ONLY = r"""
awk '$2 !~ /^\/(dev|proc|sys)/ {print $2}' /proc/self/mounts | sort -u |
    while read -r mount; do mount -o remount,bind,ro "$mount" || exit 1; done && exec "$@"
"""
READ_ONLY = ("unshare", "--mount", "sh", "-c", _READ_ONLY, "sh")


def slow(jobs: JobHarness, path: Path) -> dict[str, str]:
    """Return the environment of a launcher on whose host this directory does not respond."""
    site = jobs.directory / "site"
    site.mkdir()
    (site / "sitecustomize.py").write_text(_SLOW)
    return {"PYTHONPATH": str(site), "SLOW": str(path)}


@pytest.mark.torch(False)
@pytest.mark.slow
def test_workers_start_late_when_the_log_directory_responds_late(jobs: JobHarness) -> None:
    logs = jobs.directory / "logs"
    launcher = start(jobs, f"--log-dir={logs}", "--tee=3", SPEAKER, "both", env=slow(jobs, logs))
    launcher.prints(f"^warning: waiting for {logs} to respond: the workers' log files are created there$")
    assert not launcher.printed("could not be started")
    Path(f"{logs}.released").touch()
    assert launcher.ends() == 0
    assert launcher.printed("round 1: ")
    assert not launcher.printed("round 2: ")
    (log,) = logs.glob("*/attempt_0/0/stdout.log")
    assert log.read_bytes() == out_of(launcher.log).read_bytes() != b""


@pytest.mark.torch(False)
def test_a_launcher_that_waits_for_a_directory_can_be_stopped(jobs: JobHarness) -> None:
    logs = jobs.directory / "logs"
    launcher = start(jobs, f"--log-dir={logs}", SPEAKER, "both", env=slow(jobs, logs))
    launcher.prints("to respond")
    launcher.send(signal.SIGTERM)
    assert launcher.ends() == 128 + signal.SIGTERM


@pytest.mark.torch(False)
def test_no_round_waits_long_for_the_temporary_directory(jobs: JobHarness) -> None:
    temporary = jobs.directory / "tmp"
    temporary.mkdir()
    env = {**slow(jobs, temporary), "TMPDIR": str(temporary)}
    launcher = start(jobs, "--nproc-per-node=2", "--max-restarts=1", SPEAKER, "raises", env=env)
    assert launcher.ends() == 1
    waits, none = (
        f"warning: waiting for {temporary} to respond: the workers' error files are created there",
        f"warning: cannot create error files for the workers: {temporary} does not respond",
    )
    assert [line for line in launcher.lines() if "respond" in line] == [waits, none], "once, for both rounds"
    assert launcher.summary()[0] == "job failed: rank 1 on host exited with code 1"


@pytest.mark.torch(False)
def test_a_read_only_host_costs_only_the_error_files(jobs: JobHarness) -> None:
    if subprocess.run([*READ_ONLY, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this system permits no mount namespace")
    fails = ("--no-python", "sh", "-c", "echo $TORCHELASTIC_ERROR_FILE.; echo why >&2; exit 3")
    launcher = jobs.run("host", *fails, before=READ_ONLY)
    assert launcher.ends() == 3
    assert "\n.\n" in launcher.text(), "no error file is named"
    assert len([line for line in launcher.lines() if "cannot create error files" in line]) == 1


@pytest.mark.torch(False)
def test_log_files_that_cannot_be_created_are_reported(jobs: JobHarness) -> None:
    if subprocess.run([*READ_ONLY, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this system permits no mount namespace")
    launcher = jobs.run("host", "--redirects=3", "--no-python", "true", before=READ_ONLY)
    assert launcher.ends() == RUN_AGAIN
    assert "use --log-dir for the log files" in launcher.summary()[0]


@pytest.mark.parametrize(("streams", "before"), [("--redirects=3", "echo started >&2;"), ("--tee=3", "")])
@pytest.mark.torch(False)
def test_a_full_log_directory_is_named_if_it_hides_the_error(jobs: JobHarness, streams: str, before: str) -> None:
    logs = jobs.directory / "logs"
    logs.mkdir()
    small = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o size=64k small "$0" && exec "$@"', str(logs))
    if subprocess.run([*small, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this system permits no mount namespace")
    fails = ("--no-python", "sh", "-c", f"{before} yes | head -c 100k; echo why >&2; exit 3")
    launcher = jobs.run("host", f"--log-dir={logs}", streams, *fails, before=small)
    assert launcher.ends() == 3
    assert f"no space is left in {logs}" in " ".join(launcher.summary())
