"""What a worker and its launcher send each other under `rdzvrun --recovery=inprocess`.

Messages from the launcher have a field `do`:

    break {round}              this round is over: end its collectives
    finished {round}           a worker has ended without a failure. If the collectives of others fail now, no `break`
                               follows from it
    form {round, set, unset}   the next round, and the changes of the environment
    end {text}                 there is no next round for this worker, and why

Messages to the launcher have a field `is`, and the uid of their round:

    starts  the script needs a round before its loop {text}; see before_loop.py
    in      the worker takes part in rounds, so it can be recovered inside the process. With {failed}: a collective has
            failed with this text, and the round has not broken
    out     it does nothing for this round any more, and waits for the next one {holds}: it alone could give others
            the whole state
    done    it has left the loop, and does not come back
    left    the same, before the others were done {text}

One thread reads the socket, because the main thread may be in a collective. After `break` it ends collectives again
and again, until the main thread is out.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, NoReturn

from rdzv.api.links.link import Link, inherited
from rdzv.bare.wire import to_bytes
from rdzv.compat import frames

if TYPE_CHECKING:
    from rdzv.bare.wire import Body

VARIABLE = "RENDEZVOUSD_CHANNEL"  # DESCRIPTOR:INODE of the worker's end
ROUND_UID = "RENDEZVOUSD_ROUND_UID"

AGAIN_S = 0.02  # between two attempts to end collectives
TIDY_S = 1.0  # between two calls of `tidy`
# A collective whose connections are shut ends within some milliseconds. gloo can lose the wake-up, and a receive from
# any rank never ends. Nothing but a kill helps then.
STUCK_S = 1.0
_COLLECTIVES = tuple(f"/torch/{part}" for part in ("distributed/", "autograd/", "nn/parallel/", "_tensor.py"))
_TERMINATED = 128 + signal.SIGTERM  # the exit code of a shell for it

# Frame, instruction, and the CPU time of the thread and of all others. In a backward pass for a GPU, it is another
# thread that computes. Threads that wait use some microseconds, so their time counts in units.
Position = tuple[int, int, float, int]
OTHERS_UNIT_S = 0.05


def connect(end: Callable[[], object], tidy: Callable[[], None]) -> LauncherLink | None:
    """Return the link to the launcher. None: this process cannot be recovered inside itself, because the launcher has
    not asked for it, or a program in between has closed the descriptor. For `end` and `tidy` see LauncherLink."""
    fd = inherited(os.environ.pop(VARIABLE, ""))
    return None if fd is None else LauncherLink(fd, end, tidy)


class LauncherLink:
    """`end`: end all collectives of this process; it may be called often, and returns whether NCCL is still being
    aborted, which can take seconds. `tidy`: called from time to time."""

    def __init__(self, fd: int, end: Callable[[], object], tidy: Callable[[], None]) -> None:
        self._link = Link(fd)
        self._end = end
        self._tidy = tidy
        self._worker = threading.get_ident()
        self._blocked: tuple[Position | None, float] = None, 0.0  # where the training thread is, and since when
        self._uid = os.environ.get(ROUND_UID, "")
        self._over = ""  # the last round that was broken
        self._finished = ""  # the last round in which another worker has finished
        self._next: Body | None = None
        self._news = threading.Condition()
        self.broken = threading.Event()  # the present round is over
        self.is_out = True  # the main thread does nothing that the end of its round must interrupt
        for order in ("break", "finished", "form", "end"):
            self._link.on(order, self._receive)
        self._link.serve("rdzv-rounds", between=self._watch, gone=self._launcher_died)

    def enter(self) -> None:
        """Report that this worker takes part in the present round. The calling thread is the one that trains."""
        self._worker = threading.get_ident()
        self._post("in")

    def leave(self, *, holds: bool = True) -> None:
        """Report that this worker does nothing for its round any more. Wait for the next round, and set its
        variables. Raises SystemExit if there is none. The calling thread is the one that trains."""
        self._worker = threading.get_ident()
        self._post("out", holds=holds)
        with self._news:
            while self._next is None:
                self._news.wait()
            body, self._next = self._next, None
            if body["do"] == "end":
                self._raise_end(body["text"])
            self._uid = body["round"]
            if self._over == self._uid:  # it is broken already
                self.broken.set()
            else:
                self.broken.clear()
        self._set_variables(
            {os.fsdecode(to_bytes(name)): os.fsdecode(to_bytes(value)) for name, value in body["set"].items()},
            [os.fsdecode(to_bytes(name)) for name in body["unset"]],
        )

    def has_word_of_break(self, within_s: float) -> bool:
        """Wait until the launcher has said whether another round follows. Return whether the present one is over."""
        with self._news:
            self._news.wait_for(
                lambda: self.broken.is_set() or self._next is not None or self._finished == self._uid, within_s
            )
        return self.broken.is_set()

    @property
    def has_finished_peer(self) -> bool:
        """Return whether another worker has ended without a failure in this round."""
        return self._finished == self._uid

    @property
    def has_round(self) -> bool:
        """Return whether this process has begun in a round."""
        return bool(self._uid)

    def report_failure(self, text: str) -> None:
        """Ask the launcher to end the present round, although no worker has died."""
        self._post("in", failed=text)

    def finish(self) -> None:
        """Report that this worker has left the loop, with all others."""
        self._post("done")

    def drop_out(self, why: str) -> None:
        """Report that this worker has left the loop before the others."""
        self._post("left", text=why)

    def close(self) -> None:
        """Close the socket, for example in a forked child, which is no worker."""
        self._link.close()

    def _post(self, word: str, **more: str | bool) -> None:
        self._link.send(word, round=self._uid, **more)

    # ------------------------------------------------------------------------- what differs without rdzvrun (join.py)

    def script_failed(self, error: BaseException) -> None:
        """Do nothing. The launcher learns it from the end of this process, if the script does not handle the error."""

    def _set_variables(self, new: dict[str, str], old: list[str]) -> None:
        """Set the environment of the next round. `old`: variables that it does not have."""
        for name in old:
            os.environ.pop(name, None)
        os.environ.update(new)

    def _raise_end(self, why: str) -> NoReturn:
        """End this worker, which waits for a round that will not come."""
        raise SystemExit(_TERMINATED)

    def _launcher_died(self) -> None:
        """End this process like all others of the node. The thread calls this, and ends after it."""
        os.kill(os.getpid(), signal.SIGKILL)

    # ------------------------------------------------------------------------------------------------ the thread

    def _watch(self) -> float:
        """End the collectives of a broken round. Return the seconds until the next call."""
        if not self.broken.is_set() or self.is_out:
            self._blocked = None, 0.0
            self._tidy()
            return TIDY_S
        is_aborting = self._end()
        at, now = _position(self._worker), time.monotonic()
        if at is None or at != self._blocked[0] or is_aborting:
            self._blocked = at, now
        elif now >= self._blocked[1] + STUCK_S:
            _give_up()
        return AGAIN_S

    def _receive(self, body: Body) -> None:
        with self._news:
            match body["do"]:
                case "break":
                    self._over = body["round"]
                    if self._over == self._uid:
                        self.broken.set()
                case "finished":
                    self._finished = body["round"]
                case _:
                    self._next = body
            self._news.notify_all()


def _position(thread: int) -> Position | None:
    """Return where a thread is, if that is in a call of torch that may be a collective. A thread that computes, like in
    a long backward pass, never has the same position twice."""
    frame = frames.of_threads().get(thread)
    if frame is None or not any(part in frames.file_of(frame) for part in _COLLECTIVES):
        return None
    own_s = time.clock_gettime(time.pthread_getcpuclockid(thread))
    others_s = time.process_time() - time.thread_time() - own_s
    return id(frame), frames.position_of(frame)[1], own_s, int(others_s / OTHERS_UNIT_S)


def _give_up() -> NoReturn:
    """End this process, which cannot come out of its collective. The launcher starts another worker in its place."""
    os.write(2, b"rdzv: this process is killed, because it is still blocked in a collective of a round that is over\n")
    os.kill(os.getpid(), signal.SIGKILL)
    raise AssertionError
