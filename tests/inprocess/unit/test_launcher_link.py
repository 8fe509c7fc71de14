"""The worker's end of the socket to its launcher."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from rdzv.api.links import rounds_link
from rdzv.api.links.rounds_link import ROUND_UID, VARIABLE, LauncherLink, connect
from rdzv.bare.wire import Channel
from tests.support.e2e.harness import until


def nothing() -> None:
    pass


def test_a_descriptor_of_something_else_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """A program between the launcher and the script may have closed the socket and opened something else."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        for text in ("", "3", f"{theirs.fileno()}:{os.fstat(ours.fileno()).st_ino}", f"9999:{os.fstat(0).st_ino}"):
            monkeypatch.setenv(VARIABLE, text)
            assert connect(nothing, nothing) is None
            assert VARIABLE not in os.environ


@pytest.fixture
def connected(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Channel, LauncherLink]]:
    """Return both ends. At the end of the test, the worker must notice that its launcher is gone."""
    ours, theirs = socket.socketpair()
    monkeypatch.setenv(VARIABLE, f"{theirs.fileno()}:{os.fstat(theirs.fileno()).st_ino}")
    monkeypatch.setenv(ROUND_UID, "r1")
    killed = threading.Event()

    def kill(_: LauncherLink) -> None:  # the real one would kill this process
        killed.set()

    monkeypatch.setattr(LauncherLink, "_launcher_died", kill)
    link = connect(nothing, nothing)
    theirs.detach()
    assert isinstance(link, LauncherLink)
    launcher = Channel(ours)
    yield launcher, link
    launcher.close()
    assert killed.wait(60)


def test_a_worker_without_a_next_round_ends(connected: tuple[Channel, LauncherLink]) -> None:
    launcher, link = connected
    launcher.post({"do": "end", "text": ""})
    assert not link.has_word_of_break(3600), "an error of a peer does not wait for it longer"
    with pytest.raises(SystemExit):
        link.leave()


def test_a_round_can_be_over_before_its_worker_has_begun_it(connected: tuple[Channel, LauncherLink]) -> None:
    launcher, link = connected
    launcher.post({"do": "form", "round": "r2", "set": {}, "unset": []})
    launcher.post({"do": "break", "round": "r2"})
    until(lambda: link._over == "r2", "both messages have arrived")
    link.leave()
    assert link.broken.is_set()


def test_an_error_does_not_wait_if_a_worker_has_finished(connected: tuple[Channel, LauncherLink]) -> None:
    """The round goes on then, although the collectives of the others fail."""
    launcher, link = connected
    launcher.post({"do": "finished", "round": "r1"})
    assert not link.has_word_of_break(3600)
    launcher.post({"do": "break", "round": "r1"})
    assert link.broken.wait(60)


COLLECTIVES = """
import hashlib
def waits(running):
    running.acquire()
def computes(ended):
    while not ended.is_set():
        hashlib.pbkdf2_hmac("sha256", b"", b"", 10**6)
"""


@contextmanager
def thread_in_torch_that(work: str) -> Iterator[int]:
    scope: dict[str, Any] = {}
    exec(compile(COLLECTIVES, "/lib/torch/distributed/x.py", "exec"), scope)
    running, ended = threading.Lock(), threading.Event()
    thread = threading.Thread(target=scope[work], args=[running if work == "waits" else ended])
    try:
        with running:
            thread.start()
            until(lambda: rounds_link._position(thread.ident), "the thread is in torch")
            yield thread.ident
    finally:
        ended.set()
        thread.join()


def settled_position(thread: int) -> rounds_link.Position:
    def unchanged():
        before = rounds_link._position(thread)
        time.sleep(2 * rounds_link.OTHERS_UNIT_S)
        return before == rounds_link._position(thread) and before

    return until(unchanged, "the position stays the same")


def let_compute(thread: int) -> None:
    clock = time.pthread_getcpuclockid(thread)
    enough = time.clock_gettime(clock) + 2 * rounds_link.OTHERS_UNIT_S
    until(lambda: time.clock_gettime(clock) > enough, "the thread has computed")


def test_a_collective_that_waits_keeps_its_position_until_another_thread_computes() -> None:
    with thread_in_torch_that("waits") as waiting:
        before = settled_position(waiting)
        with thread_in_torch_that("computes") as other:
            let_compute(other)
            assert rounds_link._position(waiting) not in (before, None)


def test_a_collective_that_computes_changes_its_position() -> None:
    with thread_in_torch_that("computes") as thread:
        before = until(lambda: rounds_link._position(thread), "the thread is in torch")
        let_compute(thread)
        assert until(lambda: rounds_link._position(thread), "the thread is in torch") != before
