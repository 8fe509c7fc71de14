"""should_stop() in real processes: all of them stop at the same call, whatever their speed."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import time
from collections.abc import Iterator

import pytest

import rdzv
from rdzv.api import stopping
from rdzv.node.launcher.watch.pages import Pages
from rdzv.page import mine
from rdzv.page.layout import LOOP_CALLS, PATH, Word

WORKERS = 3


@pytest.fixture
def pages() -> Iterator[Pages]:
    made = Pages()
    yield made
    made.close()
    mine.forget()
    stopping._forget()


def work(path: str, pause_s: float) -> None:
    """Be a worker in a forked process: exit with 0 after the stop."""
    os.environ[PATH] = path
    while not rdzv.should_stop():
        time.sleep(pause_s)
    os._exit(0)


def fork(path: str, pause_s: float) -> int:
    pid = os.fork()
    if pid == 0:
        try:
            work(path, pause_s)
        finally:
            os._exit(1)
    return pid


def ended(pids: list[int]) -> list[int]:
    """Return the exit codes of these processes."""
    return [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]


def until_all_have_called(pages: Pages) -> None:
    while not all(page.words[Word.CALL] for page in pages._pages):
        time.sleep(0.001)


@pytest.mark.parametrize("seed", range(10))
def test_all_workers_stop_at_the_same_call(pages: Pages, seed: int) -> None:
    chance = random.Random(seed)
    pids = [fork(path, chance.choice([0.0, 0.00002, 0.001])) for path in pages.open(f"r{seed}", WORKERS)]
    try:
        until_all_have_called(pages)
        call, silent = asyncio.run(pages.promise())
        assert silent is None
        pages.stop_at(call + chance.randrange(3))
        assert ended(pids) == [0] * WORKERS
    except BaseException:
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        raise
    calls = {page.words[Word.CALL] for page in pages._pages}
    assert len(calls) == 1, calls
    assert all(pages.stopped(rank) for rank in range(WORKERS))


def test_workers_go_on_when_the_gate_opens(pages: Pages) -> None:
    (path,) = pages.open("r", 1)
    pid = fork(path, 0.0)
    until_all_have_called(pages)
    call, _ = asyncio.run(pages.promise())
    pages.open_gate()
    words = pages._pages[0].words
    while words[Word.CALL] <= call:
        time.sleep(0.001)
    os.kill(pid, signal.SIGKILL)
    ended([pid])


def test_a_worker_that_never_calls_is_named(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    first, _ = pages.open("r", 2)
    monkeypatch.setenv(PATH, first)
    mine.forget()
    assert not rdzv.should_stop()
    assert asyncio.run(pages.promise()) == (0, 1)
    assert not rdzv.should_stop(), "it does not wait"


def test_a_worker_ends_only_after_a_stop_and_saves_its_state_once(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    (path,) = pages.open("r", 1)
    monkeypatch.setenv(PATH, path)
    mine.forget()
    saved: list[str] = []

    @rdzv.on_stop
    def save() -> None:
        saved.append("state")

    assert not rdzv.should_stop()
    rdzv.leave()
    call, _ = asyncio.run(pages.promise())
    pages.stop_at(call)
    assert [rdzv.should_stop(), rdzv.should_stop()] == [True, True]
    assert saved == ["state"]
    with pytest.raises(SystemExit) as left:
        rdzv.leave()
    assert left.value.code == 0


def test_nothing_stops_outside_of_a_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(PATH, raising=False)
    mine.forget()
    stopping._forget()
    assert not rdzv.should_stop()
    rdzv.leave()


def test_a_worker_that_saves_its_state_does_not_hang(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    (path,) = pages.open("r", 1)
    monkeypatch.setenv(PATH, path)
    mine.forget()
    assert not rdzv.should_stop()
    assert not pages.of_workers[0].reading().done
    call, _ = asyncio.run(pages.promise())
    pages.stop_at(call)
    assert rdzv.should_stop()
    assert pages.of_workers[0].reading().done, "it has the grace, and no limit of --hang-timeout"


def test_a_resumed_first_step_counts_as_one_of_a_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    words = [0] * (max(Word) + 1)
    monkeypatch.setattr(stopping._state, "words", words)
    caller = stopping.StopCaller(0)
    caller.announce()
    caller.announce()
    assert words[Word.CALL] == LOOP_CALLS
