"""What a host keeps, and what its check finds."""

import json

import pytest

from rdzv.node.ssh.backlog import Backlog
from rdzv.node.ssh.daemons import page_url
from rdzv.node.ssh.host_check import logind_kills
from rdzv.node.ssh.host_files import BoundedLog, HostFiles
from rdzv.node.ssh.protocol import CommandJob, LauncherEnd, WorkerBytes

JOB = CommandJob(run_id="a/b", key="a/b", place="head:29400", script="/train.py", digest="1")


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return HostFiles(JOB, "node")


def test_a_log_is_private_and_keeps_only_its_last_two_parts(files):
    log = BoundedLog(files, pytest.fail, limit=4)
    for number in range(7):
        log.put(b"%d\n" % number)
    log.close()
    found = [(path.read_bytes(), path.stat().st_mode & 0o777) for path in sorted(files.folder.iterdir())]
    assert found == [(b"6\n", 0o600), (b"4\n5\n", 0o600)]


def test_a_log_that_cannot_be_written_says_so_once(files):
    files.folder.mkdir(parents=True)
    files.log.symlink_to("/dev/full")
    log = BoundedLog(files, (losses := []).append)
    for _ in range(3):
        log.put(b"line\n")
    log.close()
    assert losses == ["No space left on device"]


def test_a_record_of_0_12_names_no_program(files):
    files.folder.mkdir(parents=True)
    job = {"run_id": "a/b", "key": "a/b", "place": "head:29400", "script": "/train.py", "digest": "1"}
    ended = {"type": "Ended", "job": job, "code": 0, "unix_s": 1.0, "is_outcome": True, "is_bad_host": False}
    files.record.write_text(json.dumps({"version": 1, "ended": {**ended, "is_shutdown": False, "why": ""}}))
    assert files.read_end() == LauncherEnd(job=JOB, code=0, unix_s=1.0, is_outcome=True, program="")


def test_a_backlog_keeps_what_is_not_confirmed():
    kept, lasting = Backlog(keeps_all=True), Backlog(keeps_all=False)
    for backlog in (kept, lasting):
        lines = [backlog.add(WorkerBytes(1, "x" * 100_000)) for _ in range(30)]
    assert (kept.is_full, kept.lines()) == (True, b"".join(lines))
    assert (lasting.is_full, lasting.lines()) == (False, b"".join(lines[-2:]))
    for backlog in (kept, lasting):
        backlog.confirm(20)
        backlog.confirm(3)
    assert (kept.is_full, kept.lines(), lasting.lines()) == (False, b"".join(lines[20:]), b"".join(lines[-2:]))


def test_a_record_is_read_unless_it_is_cut_or_of_a_later_version(files):
    files.write_end(ended := LauncherEnd(job=JOB, code=93))
    assert files.read_end() == ended
    [record] = files.folder.iterdir()
    record.write_text('{"vers')
    assert files.read_end() is None
    record.write_text('{"version": 2}')
    with pytest.raises(ValueError, match="has version 2"):
        files.read_end()


@pytest.mark.parametrize(
    ("properties", "user", "kills"),
    [
        ("b true\nas 0\nas 0\n", "me", True),
        ("b true\nas 0\nas 0\n", "root", False),
        ('b true\nas 0\nas 1 "me"\n', "me", False),
        ('b false\nas 1 "me"\nas 0\n', "me", True),
        ("b false\nas 0\nas 0\n", "me", False),
    ],
)
def test_whether_logind_kills_a_user_s_processes(properties, user, kills):
    assert logind_kills(properties, user) is kills


def test_the_address_of_the_dashboard():
    assert page_url("0.0.0.0:80", "10.0.0.1", "") == "http://10.0.0.1:80/"
    assert page_url("[::1]:80", "10.0.0.1", "t") == "http://[::1]:80/login?token=t"
