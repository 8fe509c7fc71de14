"""Which part of a worker's stderr is held back, and for how long."""

from __future__ import annotations

import pytest

from rdzv.node.output.folding import HELD_MAX, HELD_S, UNDECIDED_S, Folding

VICTIM = """\
[rank0]: Traceback (most recent call last):
[rank0]:   File "train.py", line 12, in <module>
[rank0]:     loss.backward()
[rank0]: RuntimeError: [gloo/transport/tcp/pair.cc:553] Connection closed by peer [10.0.0.2]:4711
"""
OWN = """\
Traceback (most recent call last):
  File "train.py", line 9, in <module>
    step()
KeyError: 'no such shard'
"""
INTERRUPTED = """\
[rank0]: Traceback (most recent call last):
[rank0]:   File "train.py", line 12, in <module>
[rank0]:     time.sleep(1)
[rank0]: KeyboardInterrupt
"""
WATCHDOG = """\
[rank1]:[E1217 ProcessGroupNCCL.cpp:616] [Rank 1] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=7)
terminate called after throwing an instance of 'c10::DistBackendError'
  what():  [Rank 1] Watchdog caught collective operation timeout
frame #0: c10::Error::Error
"""


def pieces(text: str, size: int) -> list[bytes]:
    data = text.encode()
    return [data[at : at + size] for at in range(0, len(data), size)]


@pytest.mark.parametrize(
    "text", ["step 1\nstep 2\n", "\r 10%\r 20%", OWN, f"a\n{OWN}b\n{OWN}", "ProcessGroupNCCL.cpp: hi\n"]
)
def test_ordinary_output_passes_at_once_and_unchanged(text: str) -> None:
    folding = Folding()
    assert folding.feed(text.encode(), 0) == text.encode()
    assert folding.held == b""


@pytest.mark.parametrize("size", [7, 50, 10_000])
@pytest.mark.parametrize("last_words", [VICTIM, WATCHDOG, INTERRUPTED, VICTIM + "a warning at the exit\n"])
def test_the_last_output_of_a_secondary_failure_is_held_back(last_words: str, size: int) -> None:
    """A mark that arrives in two pieces is missed, which only shows more. So whole lines arrive here, and then the
    rest."""
    folding = Folding()
    first, newline, rest = last_words.partition("\n")
    shown = folding.feed(f"step 1\n{OWN}{first}{newline}".encode(), 0)
    shown += b"".join(folding.feed(piece, 0) for piece in pieces(rest, size))
    assert shown.decode() == f"step 1\n{OWN}"
    assert folding.end() == b""
    assert folding.held.decode() == last_words
    assert folding.interrupted == (last_words is INTERRUPTED)


@pytest.mark.parametrize("error", [VICTIM, WATCHDOG, INTERRUPTED, VICTIM.replace("[rank0]: ", "")])
def test_lines_between_and_after_errors_are_released_without_them(error: str) -> None:
    folding = Folding()
    folding.feed(f"{error}saving\n{error}  loss 0.5\nsaved".encode(), 0)
    assert folding.release_other_lines() == b"saving\n  loss 0.5\nsaved"
    assert folding.held.decode() == 2 * error


def test_the_output_is_shown_if_the_worker_continues() -> None:
    folding = Folding()
    assert folding.feed(VICTIM.encode(), 5) == b""
    assert folding.tick(5 + HELD_S / 2) == b""
    assert folding.tick(5 + HELD_S) == VICTIM.encode()
    assert folding.feed(b"caught\n", 20) == b"caught\n"


def test_a_traceback_that_stops_in_the_middle_is_shown_soon() -> None:
    folding = Folding()
    assert folding.feed(OWN[:60].encode(), 1) == b""
    assert folding.tick(1 + UNDECIDED_S) == OWN[:60].encode()


def test_output_longer_than_any_traceback_is_shown() -> None:
    folding = Folding()
    assert folding.feed(VICTIM.encode(), 0) == b""
    assert len(folding.feed(b"x" * HELD_MAX, 0)) == HELD_MAX + len(VICTIM)
