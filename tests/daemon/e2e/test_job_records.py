"""A job that hosts its own daemon leaves its record, and rdzvctl reads it without a daemon."""

import contextlib
import io
import json
import os
import re
import shlex
import zlib
from pathlib import Path

import pytest

from rdzv import ctl
from rdzv.net import job_notes
from rdzv.operator import command_line
from rendezvousd.common.job_records import JobRecords
from tests.support.e2e.harness import until
from tests.support.ports import free_port

pytestmark = pytest.mark.torch(False)

FAILS = "--no-python", "sh", "-c", "echo reading row 17 >&2; echo KeyError: label >&2; exit 3"


@pytest.fixture
def rdzvctl(monkeypatch):
    """Return a function that runs rdzvctl without an endpoint. It finds neither the daemons nor the jobs of others."""
    monkeypatch.setattr(command_line, "DEFAULT_ENDPOINT", f"127.0.0.1:{free_port()}")
    read_all = job_notes.read_all
    monkeypatch.setattr(job_notes, "read_all", lambda: [it for it in read_all() if it.run_id == f"live-{os.getpid()}"])

    def run(*arguments):
        with contextlib.redirect_stdout(out := io.StringIO()):
            ctl.run(arguments, {})
        return out.getvalue()

    return run


@pytest.mark.parametrize(
    "place", ["--standalone", "--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-endpoint=file://{dir}/m"]
)
def test_the_last_line_has_the_command_that_explains_a_failed_job(jobs, rdzvctl, place):
    place = place.format(port=free_port(), dir=jobs.directory)
    node = jobs.run("a", place, "--rdzv-id=the night", *FAILS, "--hub_token", "made up", "--lr=3")
    assert node.ends() == 3
    program, *arguments = shlex.split(node.lines()[-1].removeprefix("to see this again: "))
    assert (program, arguments) == ("rdzvctl", ["why", "the night"])
    for command in (arguments, ["why"], ["status"]):
        assert re.search(r"the night has failed: rank 0 on \S+ exited with code 3", rdzvctl(*command))
    assert "KeyError: label" in rdzvctl("why")
    assert "round 1 formed" in rdzvctl("events", "the night")
    assert "the night: the job failed" in rdzvctl("events", "--since=1h")
    assert "round 1] reading row 17" in rdzvctl("logs")
    assert re.search(r"the night +failed .* --hub_token \[removed\] --lr=3 .*KeyError", rdzvctl("jobs", "--all"))
    folder = JobRecords(os.environ).folder
    assert [path.stat().st_mode & 0o777 for path in (folder, *folder.iterdir())] == [0o700, 0o600]


def test_an_endpoint_without_a_daemon_points_to_the_record(jobs, rdzvctl, capsys):
    assert jobs.run("a", "--standalone", "--rdzv-id=night", *FAILS).ends() == 3
    for name in ("night", "other"):
        assert "No daemon answers" in rdzvctl("why", name, f"--endpoint=127.0.0.1:{free_port()}")
        assert ("to read it, give no endpoint" in capsys.readouterr().err) == (name == "night")


def test_a_live_job_is_listed_beside_the_records_and_a_killed_one_has_no_result(jobs, rdzvctl):
    def listed():
        return [(job["id"], job["state"], job["script"]) for job in json.loads(rdzvctl("jobs", "-a", "-o", "json"))]

    name = f"live-{os.getpid()}"
    assert jobs.run("a", "--standalone", "--rdzv-id=first", "--no-python", "true", "--lr=1").ends() == 0
    node = jobs.run("b", "--standalone", f"--rdzv-id={name}", "--no-python", "sleep", "600")
    first = "first", "succeeded", "true --lr=1"
    until(lambda: listed() == [(name, "running", "sleep 600"), first], "the job runs")
    until(lambda: len(list(JobRecords(os.environ).folder.glob("*.1"))) == 2, "it has a record")
    assert [account.run_id for account in JobRecords(os.environ).read("", [])] == ["first"]
    assert (f"{name} runs" in rdzvctl("why"), "has succeeded" in rdzvctl("why", "first")) == (True, True)
    node.process.kill()
    until(lambda: listed() == [(name, "closed", "sleep 600"), first], "the job has ended")
    assert "ended without a result" in rdzvctl("why")


def test_no_secret_of_the_arguments_is_in_the_record_of_an_error_that_repeats_them(jobs, rdzvctl):
    fails = "--no-python", "sh", "-c", 'echo "Error: $2 is refused: $*" >&2; exit 3', "sh"
    secrets = "--hub_token", "made-up-1", "--password=made-up", "--db=postgres://me:made-up-2@db/runs"
    assert jobs.run("a", "--standalone", *fails, *secrets, "--lr=3").ends() == 3
    for command in ("why", "logs"):
        assert re.search(r"Error: \[removed\] is refused: --hub_token .* --lr=3", rdzvctl(command))
    (account,) = JobRecords(os.environ).read("", [])
    parts = account.summary, account.lines, *map(zlib.decompress, (account.message, account.page, account.causes))
    assert [part for part in parts if b"made-up" in part] == []


def test_a_launcher_that_has_left_is_explained_by_its_own_reason(jobs, rdzvctl):
    node = jobs.run("a", "--standalone", "--no-python", "sh", "-c", "echo began >&2; exec sleep 600")
    until(lambda: "began" in node.text(), "the job runs")
    node.process.terminate()
    node.ends()
    assert re.search("ended without a result; the last round broke because .*SIGTERM", rdzvctl("why"))


def test_a_folder_that_cannot_be_written_changes_only_the_last_line(jobs):
    Path(os.environ["XDG_STATE_HOME"]).write_text("")
    node = jobs.run("a", "--standalone", "--max-restarts=1", *FAILS)
    assert (node.ends(), "rdzvctl why" in node.text(), "rendezvousd:" in node.text()) == (3, False, False)
