"""What a launcher finds out about a worker that hangs."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import threading
import types
from collections.abc import Iterator
from pathlib import Path

import pytest

from rdzv.bare.proc_tree import process_state
from rdzv.node.launcher.watch import evidence, recorder, timeouts
from rdzv.node.launcher.watch.debugging import DebuggedWorkers
from rdzv.node.launcher.watch.pages import WorkerPage
from rdzv.node.output.failure_report import last_words
from rdzv.page.layout import PATH, SOCKET, Word
from rendezvousd.common import waits
from rendezvousd.common.model import Collective, WorkerEvidence
from tests.support.e2e.harness import until

SLEEPER = """
import sys, time
import rdzv
def load():
    with open("/dev/null", "w") as out:
        while "write" in sys.argv:
            out.write("x" * 100_000)
            time.sleep(0.01)
        time.sleep(1000)
rdzv.progress(step=1)
load()
"""


@pytest.fixture
def page(tmp_path: Path) -> WorkerPage:
    return WorkerPage(str(tmp_path / "page"), evidence=True)


@pytest.fixture
def patient(monkeypatch):
    """Wait for py-spy and for the signal handler on a busy machine too."""
    monkeypatch.setattr(evidence, "PYSPY_S", 60)
    monkeypatch.setattr(evidence, "HANDLER_S", 60)


def until_asleep(page: WorkerPage, pid: int) -> None:
    """Wait until the worker sleeps in `load`. It still runs after its report, and after a signal."""
    until(lambda: page.reports and process_state(pid) == "S", "the worker sleeps")


def started(page: WorkerPage, *arguments: str) -> subprocess.Popen[bytes]:
    """Start a worker that reports progress and then hangs."""
    process = subprocess.Popen([sys.executable, "-c", SLEEPER, *arguments], env={PATH: page.path})
    until_asleep(page, process.pid)
    assert page.words[Word.PID] == process.pid
    return process


@pytest.fixture
def worker(page: WorkerPage) -> Iterator[subprocess.Popen[bytes]]:
    process = started(page)
    yield process
    process.kill()
    process.wait()


@pytest.fixture
def without_py_spy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evidence, "find_py_spy", lambda: None)


def collect(page: WorkerPage, pid: int, *, may_signal: bool = True) -> WorkerEvidence:
    about = WorkerEvidence(rank=3, local_rank=1, pid=pid)
    return evidence.collect(about, page.path, may_signal=may_signal)


@pytest.mark.usefixtures("without_py_spy", "patient")
def test_a_worker_writes_its_stack_for_a_signal(page: WorkerPage, worker: subprocess.Popen[bytes]) -> None:
    for _ in range(2):
        until_asleep(page, worker.pid)
        found = collect(page, worker.pid)
        assert (found.rank, found.process_state, found.moves_data) == (3, "S", False)
        assert [frame.partition(" ")[0] for frame in found.stack] == ["load", "<module>"]
    assert collect(page, worker.pid, may_signal=False).stack == ()
    assert worker.poll() is None


def collect_with_threads(page, monkeypatch, *threads):
    text = "\n\n".join("\n".join([thread.name, *thread.frames]) for thread in threads)
    monkeypatch.setattr(evidence, "py_spy", lambda pid: (text, tuple(threads[0].frames), list(threads)))
    return collect(page, os.getpid(), may_signal=False)


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize(
    ("frame", "expected"),
    [("_compile (/site-packages/torch/_dynamo/convert_frame.py:9)", waits.COMPILER), ("f (/a.py:1)", waits.GIL)],
)
def test_a_worker_that_sends_no_collectives_is_still_seen_to_compile(page, monkeypatch, frame, expected):
    Path(page.path + SOCKET).touch()
    main = evidence.Thread("MainThread", [frame], holds_gil=True)
    assert collect_with_threads(page, monkeypatch, main).waits_for == expected


@pytest.mark.usefixtures("patient")
def test_the_thread_of_the_recorder_is_not_among_the_living_threads(page, monkeypatch):
    stacks = {
        "MainThread": ["_shutdown (/lib/python3.11/threading.py:1)"],
        "thread": ["accept (/lib/python3.11/socket.py:2)", "_run (/site-packages/rdzv/page/recorder.py:3)"],
        "uploader": ["upload (/train.py:4)"],
    }
    threads = (evidence.Thread(name, frames, holds_gil=False) for name, frames in stacks.items())
    assert collect_with_threads(page, monkeypatch, *threads).living_threads == ("uploader at upload (train.py:4)",)


@pytest.mark.usefixtures("patient")
def test_py_spy_shows_all_threads(page: WorkerPage, worker: subprocess.Popen[bytes]) -> None:
    text, stack, _ = evidence.py_spy(worker.pid)
    assert text.startswith("MainThread\nload")
    assert [frame.partition(" ")[0] for frame in stack] == ["load", "<module>"]


@pytest.mark.usefixtures("patient")
def test_py_spy_reads_a_busy_process_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program, stack = tmp_path / "py-spy", '[{"frames": [{"name": "main", "filename": "a.py", "line": 1}]}]'
    program.write_text(f"#!/bin/sh\nmkdir $0.ran && echo 'Bad address (os error 14)' >&2 && exit 1\necho '{stack}'\n")
    program.chmod(0o755)
    monkeypatch.setattr(evidence, "find_py_spy", lambda: str(program))
    assert evidence.py_spy(os.getpid())[1] == ("main (a.py:1)",)


def test_a_py_spy_that_hangs_is_not_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = tmp_path / "py-spy"
    program.write_text("#!/bin/sh\nexec sleep 1000\n")
    program.chmod(0o755)
    monkeypatch.setattr(evidence, "find_py_spy", lambda: str(program))
    with pytest.raises(evidence.NoStack, match=r"takes longer than 0\.8 s"):
        evidence.py_spy(os.getpid())


@pytest.mark.usefixtures("patient")
def test_it_is_explained_why_there_is_no_stack(page: WorkerPage, monkeypatch: pytest.MonkeyPatch) -> None:
    with subprocess.Popen(["sleep", "1000"]) as process:
        try:
            assert collect(page, process.pid).no_stack.startswith("py-spy: ")
            monkeypatch.setattr(evidence, "find_py_spy", lambda: None)
            assert collect(page, process.pid).no_stack == "py-spy is not installed on this node"
        finally:
            process.kill()


@pytest.mark.usefixtures("without_py_spy")
def test_a_worker_that_writes_files_is_not_interrupted(page: WorkerPage) -> None:
    process = started(page, "write")
    try:
        found = collect(page, process.pid)
        assert found.moves_data
        assert found.stack == ()
    finally:
        process.kill()
        process.wait()


@pytest.mark.usefixtures("without_py_spy")
def test_a_process_without_a_handler_gets_no_signal(page: WorkerPage) -> None:
    """The signal would end it."""
    with subprocess.Popen(["sleep", "1000"]) as process:
        try:
            assert collect(page, process.pid).stack == ()
            assert process.poll() is None
        finally:
            process.kill()


def test_the_last_collective_of_each_group_is_read() -> None:
    entry = {
        "process_group": ["0", "default_pg"],
        "collective_seq_id": 4,
        "profiling_name": "gloo:all_reduce",
        "input_sizes": [[3, 4]],
        "is_p2p": False,
        "state": "scheduled",
        "retired": True,
    }
    trace = {
        "entries": [
            entry,
            {**entry, "collective_seq_id": 5, "retired": False},
            {**entry, "process_group": ["1", ""], "profiling_name": "gloo:barrier", "input_sizes": []},
        ]
    }
    assert recorder.last_collectives(trace) == (
        Collective(group="0", number=5, name="all_reduce 3x4", pending=True),
        Collective(group="1", number=4, name="barrier", pending=False),
    )
    assert recorder.last_collectives({"entries": []}) == ()


def test_nccl_and_gloo_count_apart_and_a_pending_receive_counts_as_waiting() -> None:
    entry = {"process_group": ["0", ""], "collective_seq_id": 4, "state": "completed", "retired": True}
    nccl = [
        {**entry, "profiling_name": "nccl:all_reduce"},
        {**entry, "profiling_name": "nccl:recv 0<-1", "is_p2p": True, "state": "scheduled", "retired": False},
    ]
    gloo = [{**entry, "profiling_name": "gloo:barrier", "collective_seq_id": 9}]
    found = recorder.last_collectives({"entries": nccl}, {"entries": gloo})
    assert [(it.group, it.number, it.pending) for it in found] == [
        ("send or receive", 0, True),
        ("0 nccl", 4, False),
        ("0", 9, False),
    ]


@pytest.mark.parametrize(
    ("line", "numbers"),
    [
        ("Watchdog caught collective operation timeout: WorkNCCL(SeqNum=7, OpType=_ALLGATHER_BASE, NumelIn=1", [7]),
        ("Last enqueued NCCL work: 9, last completed NCCL work: 6.This is", [9]),
        ("Last enqueued NCCL work: 6, last completed NCCL work: 6.This is", []),
        ("Last enqueued NCCL work: -1, last completed NCCL work: -1.This is", []),  # it has used only other groups
    ],
)
def test_torchs_lines_show_whether_a_worker_had_entered_the_collective(line: str, numbers: list[int]) -> None:
    assert timeouts.of_nccl(line)
    assert [it.number for it in timeouts.pending(line)] == numbers


def test_the_frames_of_an_uncaught_cpp_exception_do_not_push_its_message_out() -> None:
    frames = "Exception raised from run at x.cpp:1 (most recent call first):\n" + "frame #0: f() + 0x9d\n" * 40
    message = "terminate called after throwing an instance of 'c10::DistBackendError'\n  what():  Watchdog caught it"
    assert last_words(f"loss 3.0\n{frames}{message}\n{frames}".encode()) == message


LOADER = """
import os, sys, time, rdzv
def decode():
    os.write(1, b"hangs")
    time.sleep(1000)
def _worker_loop():
    decode()
class Iterator:
    def _try_get_data(self):
        os.wait()
rdzv.progress(step=1)
Iterator()._try_get_data() if os.fork() else _worker_loop()
"""


@pytest.mark.usefixtures("patient")
def test_a_loader_process_is_named_without_waiting_for_py_spy(page, tmp_path, monkeypatch) -> None:
    """On a busy host, py-spy uses up the time for the evidence."""
    asked = []

    def slow_py_spy(pid: int, *_: float) -> None:
        asked.append(pid)
        raise evidence.NoStack

    monkeypatch.setattr(evidence, "py_spy", slow_py_spy)
    monkeypatch.setattr(evidence, "LOADERS_S", 600)
    with hanging(page, tmp_path / "dataloader.py", LOADER, b"hangs") as pid:
        found = collect(page, pid)
    assert (found.stack[0].partition(" ")[0], asked) == ("decode", [pid])


@contextlib.contextmanager
def hanging(page: WorkerPage, script: Path, source: str, last_output: bytes) -> Iterator[int]:
    """Run a worker, and yield its pid when it has printed this and sleeps."""
    script.write_text(source)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, script], env={PATH: page.path}, start_new_session=True, **pipes) as process:
        try:
            output = b""
            while not output.endswith(last_output):
                more = process.stdout.read1()
                assert more, output
                output += more
            until_asleep(page, process.pid)
            yield process.pid
        finally:
            os.killpg(process.pid, 9)


@pytest.mark.usefixtures("patient")
def test_the_installed_py_spy_finds_a_loader_process(page, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(evidence, "LOADERS_S", 600)
    with hanging(page, tmp_path / "dataloader.py", LOADER, b"hangs") as pid:
        found = collect(page, pid, may_signal=False)
    assert found.loader_pid not in (0, pid)
    assert [frame.partition(" ")[0] for frame in found.stack] == ["decode", "_worker_loop"]


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("scope", ["", "Backend.", "main.<locals>.", "Long" * 20 + "."])
def test_a_frame_has_the_same_name_with_each_py_spy(tmp_path, monkeypatch, scope) -> None:
    threads = [{"frames": [{"name": f"{scope}init_process_group", "filename": "a.py", "line": 1}]}]
    program = tmp_path / "py-spy"
    program.write_text(f"#!/bin/sh\necho '{json.dumps(threads)}'\n")
    program.chmod(0o755)
    monkeypatch.setattr(evidence, "find_py_spy", lambda: str(program))
    assert evidence.py_spy(os.getpid())[1] == ("init_process_group (a.py:1)",)
    assert waits.join_call(evidence.py_spy(os.getpid())[1]) == "init_process_group"


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("reader", ["py-spy", "signal"])
@pytest.mark.parametrize(
    ("source", "state"),
    [
        ("breakpoint()\npass", "t"),
        ("try: 1 / 0\nexcept Exception: pdb.post_mortem()", "t"),
        ("def interaction(): input('(Pdb) ')\ninteraction()", "S"),
    ],
    ids=["breakpoint", "post mortem", "no debugger"],
)
def test_a_worker_at_the_prompt_of_pdb_is_in_a_debugger(page, tmp_path, request, reader, source, state) -> None:
    if reader == "signal":
        request.getfixturevalue("without_py_spy")
    with hanging(page, tmp_path / "train.py", f"import pdb, rdzv\nrdzv.progress(step=1)\n{source}", b"(Pdb) ") as pid:
        assert collect(page, pid, may_signal=reader == "signal").process_state == state


def test_a_worker_that_leaves_the_debugger_gets_its_limit_again() -> None:
    debugged = DebuggedWorkers()

    def reported(state: str, now: float, round_uid: str = "first", rank: int = 0) -> str:
        worker = WorkerEvidence(rank=rank, idle_s=now, limit_s=120, process_state=state)
        return debugged.update(round_uid, worker, now).process_state

    assert reported("t", 500) == "t"
    assert reported("R", 501, rank=1) == reported("R", 501, round_uid="second") == "R"
    assert reported("R", 619) == "t"
    assert reported("R", 621) == "R"


def test_a_slow_dump_is_begun_ahead_and_made_once_in_a_pause(monkeypatch):
    entry = {"process_group": ["0"], "collective_seq_id": 4, "state": "scheduled", "retired": False}
    may_answer = threading.Event()
    clock = types.SimpleNamespace(now=100.0, progress=1, dumps=0)

    def collectives(_):
        may_answer.wait()
        clock.now += 1.0
        clock.dumps += 1
        return recorder.last_collectives({"entries": [{**entry, "profiling_name": "gloo:barrier"}]})

    monkeypatch.setattr(recorder, "_collectives", collectives)
    monkeypatch.setattr(recorder, "time", types.SimpleNamespace(monotonic=lambda: clock.now))
    reader = recorder.FlightRecorders("", lambda: clock.progress)
    reader.ask_ahead()
    assert reader.ask().wait(0) is None
    may_answer.set()
    for passed_s, progress, dumps in (0, 1, 1), (12, 1, 1), (12, 1, 2), (0, 2, 3):
        if passed_s:
            clock.now += passed_s
        clock.progress = progress
        assert reader.ask().wait(60) == (Collective(group="0", number=4, name="barrier", pending=True),)
        assert clock.dumps == dumps
