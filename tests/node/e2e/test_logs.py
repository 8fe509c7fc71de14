"""Log files, compared with those of a real torchrun."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.e2e.harness import JobHarness
from tests.support.e2e.speaking import SPEAKER, out_of, start

OPTIONS = (
    "--nproc-per-node=2",
    "--max-restarts=1",
    "--rdzv-id=job",
    "--redirects=0:3,1:2",
    "--tee=1:1",
    "--duplicate-stdout-filters=apple,plum",
    "--duplicate-stderr-filters=err",
)
PREFIX = {"TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE": "[${role_name}${rank}]:"}


def tree(log_dir: Path) -> dict[str, bytes]:
    """Return the path and content of every file below the directory of the only run."""
    (run,) = log_dir.iterdir()
    assert run.name.startswith("job_")
    return {str(path.relative_to(run)): path.read_bytes() for path in run.rglob("*") if path.is_file()}


def test_log_files_are_those_of_torchrun(jobs: JobHarness) -> None:
    theirs, ours = jobs.directory / "theirs", jobs.directory / "ours"
    command = [sys.executable, "-m", "torch.distributed.run", "--rdzv-backend=c10d", "--rdzv-endpoint=localhost:0"]
    with (jobs.directory / "torchrun.out").open("wb") as out:
        subprocess.run(
            [*command, *OPTIONS, f"--log-dir={theirs}", SPEAKER, "attempts"],
            env=jobs.environment("torchrun", PREFIX), stdout=out, stderr=subprocess.DEVNULL, timeout=250, check=True,
        )  # fmt: skip
    for path in jobs.directory.glob("written-*"):
        path.unlink()
    launcher = start(jobs, *OPTIONS, f"--log-dir={ours}", SPEAKER, "attempts", env=PREFIX)
    assert launcher.ends() == 0
    assert tree(ours) == tree(theirs)
    assert out_of(launcher.log).read_bytes() == (jobs.directory / "torchrun.out").read_bytes()
    launcher.prints(r"^log files: .*/ours/job_")
    launcher.prints(r"^round 1 is over: rank 1 .* exited with code 3$")


@pytest.mark.torch(False)
def test_a_stream_that_only_goes_to_a_file_is_quoted_too(jobs: JobHarness) -> None:
    # Without --log-dir they are in the directory for temporary files, and stay.
    launcher = start(
        jobs, "--nproc-per-node=2", "--redirects=3", SPEAKER, "raises", env={"TMPDIR": str(jobs.directory)}
    )
    assert launcher.ends() == 1
    assert launcher.summary()[-1].strip() == "LookupError: no such shard"
    assert out_of(launcher.log).read_text() == ""
    (log,) = jobs.directory.glob("torchelastic_*/*/attempt_0/1/stderr.log")
    assert "LookupError" in log.read_text()
    assert not list(jobs.directory.glob("rdzvrun-*"))


@pytest.mark.torch(False)
def test_the_error_file_of_each_round_is_in_the_log_directory(jobs: JobHarness) -> None:
    logs = jobs.directory / "logs"
    fails = ("--no-python", "sh", "-c", "echo $RENDEZVOUSD_ROUND > $TORCHELASTIC_ERROR_FILE; exit 3")
    assert jobs.run("host", f"--log-dir={logs}", "--rdzv-id=job", "--max-restarts=1", *fails).ends() == 3
    assert tree(logs) == {"attempt_0/0/error.json": b"1\n", "attempt_1/0/error.json": b"2\n"}


@pytest.mark.torch(False)
def test_a_script_finds_its_log_directory_by_its_error_file(jobs: JobHarness) -> None:
    logs = jobs.directory / "logs"
    writes = ("--no-python", "sh", "-c", "echo kept > $(dirname $TORCHELASTIC_ERROR_FILE)/profile")
    assert jobs.run("host", f"--log-dir={logs}", "--rdzv-id=job", *writes).ends() == 0
    assert tree(logs) == {"attempt_0/0/profile": b"kept\n"}
