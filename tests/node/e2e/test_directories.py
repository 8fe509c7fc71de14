"""Directories that respond late or not at all, and a host on which no file can be created."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

import pytest

from tests.support import needs
from tests.support.e2e.harness import JobHarness, until
from tests.support.e2e.speaking import SPEAKER, start
from tests.support.ports import free_port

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
def test_a_launcher_that_waits_for_a_directory_can_be_stopped(jobs: JobHarness) -> None:
    temporary = jobs.directory / "tmp"
    temporary.mkdir()
    launcher = start(jobs, SPEAKER, "both", env={**slow(jobs, temporary), "TMPDIR": str(temporary)})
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
    assert launcher.ends() == 0
    launcher.prints("cannot write .*torchelastic_.*: Read-only file system; the workers train on")


@pytest.mark.parametrize("streams", ["--redirects=3", "--tee=3"])
@pytest.mark.torch(False)
def test_a_full_log_directory_fails_no_write_and_hides_no_error(jobs: JobHarness, streams: str) -> None:
    logs = jobs.directory / "logs"
    logs.mkdir()
    small = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o size=64k small "$0" && exec "$@"', str(logs))
    if subprocess.run([*small, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this system permits no mount namespace")
    script = "yes | head -c 100k; test $RENDEZVOUSD_ROUND = 1 || echo why > $TORCHELASTIC_ERROR_FILE; exit 3"
    fails = ("--no-python", "sh", "-ec", script)
    launcher = jobs.run("host", f"--log-dir={logs}", "--max-restarts=1", streams, *fails, before=small)
    assert launcher.ends() == 3
    assert launcher.summary()[-1].strip() == "why"
    assert launcher.text().count("No space left on device") == 1
    launcher.prints(f"^warning: {(2 * 100 - 64) * 512 + 1} lines were dropped from the log files")
    assert launcher.text().splitlines().count("[default0]:y") == (2 * 100 * 512 if streams == "--tee=3" else 0)


@pytest.mark.slow
@pytest.mark.system(needs.root() or needs.program("bindfs"))
@pytest.mark.parametrize("more", ["--standalone", "--logs-specs=default", "--rdzv-endpoint=127.0.0.1:{port}"])
def test_a_job_restarts_and_ends_while_the_server_of_its_logs_hangs(jobs: JobHarness, more: str) -> None:
    logs = jobs.directory / "logs"
    served = jobs.directory / "served"
    logs.mkdir()
    served.mkdir()
    with subprocess.Popen(["bindfs", "-f", served, logs]) as server:
        try:
            until(logs.is_mount, "the folder is mounted")
            script = f"""
                echo begins
                until grep -qr begins {served}; do sleep 0.1; done
                kill -STOP {server.pid}
                echo trains
                test $RENDEZVOUSD_ROUND = 1 || echo why > $TORCHELASTIC_ERROR_FILE
                test $RENDEZVOUSD_ROUND = 3
            """
            options = (
                f"--log-dir={logs}",
                "--tee=3",
                "--max-restarts=2",
                "--rdzv-id=job",
                more.format(port=free_port()),
            )
            launcher = jobs.run("host", *options, "--no-python", "sh", "-ec", script)
            assert launcher.ends() == 0
        finally:
            server.kill()
            subprocess.run(["umount", "--lazy", "--no-canonicalize", logs], check=False)
    assert launcher.text().count("trains\n") == 3
    launcher.prints("^warning: [78] lines were dropped")  # the reply to the first write may be late too
