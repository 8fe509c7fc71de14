"""Log files on disks that work, fail or hang. A FIFO without a reader blocks like a mount that hangs."""

import os
import random
import shutil
import signal

import pytest

from rdzv.node.output import log_writer
from rdzv.node.output.log_writer import NO_RESPONSE, LogFile, LogWriter
from rdzv.node.processes.scribe_process import SCRIBE_PIDS
from tests.support import needs
from tests.support.e2e.harness import until

PATIENCE_S = 120


@pytest.fixture
def problems():
    return []


@pytest.fixture
def writer(problems, monkeypatch):
    for name, value in {"PENDING_MAX": 1000, "WRITE_MAX": 300, "STALL_S": PATIENCE_S, "HUNG_S": PATIENCE_S}.items():
        monkeypatch.setattr(log_writer, name, value)
    made = LogWriter(lambda _, reason: problems.append(reason))
    yield made
    made.close()
    until(lambda: not SCRIBE_PIDS, "the scribe has ended")


def write_now(file, data):
    file.write(data)
    file.writer.flush(PATIENCE_S)


def test_a_disk_that_is_slower_than_the_workers_gets_every_byte(writer, problems, tmp_path):
    dice = random.Random(1)
    expected = {LogFile(writer, str(tmp_path / name)): b"" for name in "abc"}
    for file in dice.choices(list(expected), k=300):
        data = dice.randbytes(dice.randrange(500))
        file.write(data, may_wait=True)
        expected[file] += data
        assert writer._pending < 1500
    writer.close()
    assert [(tmp_path / name).read_bytes() for name in "abc"] == list(expected.values())
    assert (writer.dropped, problems) == (0, [])


def test_a_full_disk_is_named_once_and_each_line_counts_once(writer, problems):
    file = LogFile(writer, "/dev/full")
    for piece in (b"one\ntw", b"o", b"\n", b"three"):
        write_now(file, piece)
    assert (writer.dropped, problems) == (3, ["No space left on device"])


def test_a_file_goes_on_when_its_folder_works_again(writer, tmp_path):
    (tmp_path / "logs").touch()
    file = LogFile(writer, str(tmp_path / "logs/out"))
    write_now(file, b"lost\n")
    (tmp_path / "logs").unlink()
    write_now(file, b"kept\n")
    assert (writer.dropped, (tmp_path / "logs/out").read_text()) == (1, "kept\n")


@pytest.mark.parametrize("is_taken", [False, pytest.param(True, marks=pytest.mark.system(needs.root()))])
def test_a_removed_folder_is_created_again_unless_another_user_has_taken_it(writer, tmp_path, is_taken):
    run = tmp_path / "run"
    file = LogFile(writer, str(run / "0/out"), private=str(run))
    write_now(file, b"before\n")
    shutil.rmtree(run)
    if is_taken:
        run.mkdir(0o700)
        os.chown(run, 12345, 12345)
    write_now(file, b"after\n")
    assert [path.read_text() for path in run.glob("*/out")] == ([] if is_taken else ["after\n"])
    assert run.stat().st_mode & 0o777 == 0o700


def test_a_disk_that_hangs_gets_the_queue_when_it_returns(writer, problems, tmp_path, monkeypatch):
    monkeypatch.setattr(log_writer, "STALL_S", 0.01)
    os.mkfifo(tmp_path / "out")
    file = LogFile(writer, str(tmp_path / "out"))
    lines = [b"%9d\n" % number for number in range(5000)]
    for line in lines:
        file.write(line, may_wait=True)
    file.close()
    assert (tmp_path / "out").read_bytes() == b"".join(lines[:100])
    assert (writer.dropped, problems) == (4900, [NO_RESPONSE])


def test_the_end_does_not_wait_for_a_disk_that_hangs(writer, problems, tmp_path, monkeypatch):
    write_now(LogFile(writer, str(tmp_path / "first")), b"written\n")
    monkeypatch.setattr(log_writer, "HUNG_S", 0.01)
    os.mkfifo(tmp_path / "out")
    for name in ("out", "err"):
        LogFile(writer, str(tmp_path / name)).close(b"one\ntwo\n")
    writer.close()
    assert (writer.dropped, problems) == (4, [NO_RESPONSE])


@pytest.mark.parametrize(("number", "survives"), [(signal.SIGTERM, True), (signal.SIGKILL, False)])
def test_a_signal_to_the_scribe_loses_nothing(writer, problems, tmp_path, number, survives):
    file = LogFile(writer, str(tmp_path / "out"))
    write_now(file, b"one\n")
    (pid,) = SCRIBE_PIDS
    os.kill(pid, number)
    write_now(file, b"two\n")
    assert ((tmp_path / "out").read_text(), problems) == ("one\ntwo\n", [])
    assert (pid in SCRIBE_PIDS) == survives
