"""The socket between a worker and its launcher (`rdzvrun --recovery=inprocess`).

Messages from the launcher have a field `do`:

    break {round}              this round is over: end its collectives
    finished {round}           a worker has ended without a failure. If the collectives of others fail now, no `break`
                               follows from it
    form {round, set, unset}   the next round, and the changes of the environment
    end {text}                 there is no next round for this worker, and why

Messages to the launcher have a field `is`, and the uid of their round:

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
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, NoReturn

from rdzv.bare.wire import Channel, Gone, to_bytes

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
    fd, _, inode = os.environ.pop(VARIABLE, "").partition(":")
    try:
        is_ours = os.fstat(int(fd)).st_ino == int(inode)
    except (ValueError, OSError):
        is_ours = False
    return LauncherLink(int(fd), end, tidy) if is_ours else None


class LauncherLink:
    """`end`: end all collectives of this process; it may be called often, and returns whether NCCL is still being
    aborted, which can take seconds. `tidy`: called from time to time."""

    def __init__(self, fd: int, end: Callable[[], object], tidy: Callable[[], None]) -> None:
        os.set_inheritable(fd, False)
        self._channel = Channel(socket.socket(fileno=fd))
        self._sending = threading.Lock()
        self._end = end
        self._tidy = tidy
        self._worker = threading.get_ident()
        self._is_closed = False
        self._uid = os.environ.get(ROUND_UID, "")
        self._over = ""  # the last round that was broken
        self._finished = ""  # the last round in which another worker has finished
        self._next: Body | None = None
        self._news = threading.Condition()
        self.broken = threading.Event()  # the present round is over
        self.is_out = True  # the main thread does nothing that the end of its round must interrupt
        threading.Thread(target=self._run, name="rdzv-rounds", daemon=True).start()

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
        self._is_closed = True
        self._channel.close()

    def _post(self, word: str, **more: str | bool) -> None:
        if self._is_closed:
            return
        with self._sending, suppress(Gone):  # the thread notices it too
            self._channel.post({"is": word, "round": self._uid, **more})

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

    def _run(self) -> None:
        poll = select.poll()
        poll.register(self._channel, select.POLLIN)
        blocked: Position | None = None
        since = 0.0
        while not self._is_closed:
            ending = self.broken.is_set() and not self.is_out
            if poll.poll((AGAIN_S if ending else TIDY_S) * 1000):
                self._receive()
            if not (self.broken.is_set() and not self.is_out):
                blocked = None
                self._tidy()
                continue
            is_aborting = self._end()
            at, now = _position(self._worker), time.monotonic()
            if at is None or at != blocked or is_aborting:
                blocked, since = at, now
            elif now >= since + STUCK_S:
                _give_up()

    def _receive(self) -> None:
        try:
            frames = self._channel.receive()
        except Gone:
            with self._sending:
                self.close()
            self._launcher_died()
            return
        for body, _ in frames:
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
    frame = sys._current_frames().get(thread)
    if frame is None or not any(part in frame.f_code.co_filename for part in _COLLECTIVES):
        return None
    own_s = time.clock_gettime(time.pthread_getcpuclockid(thread))
    others_s = time.process_time() - time.thread_time() - own_s
    return id(frame), frame.f_lasti, own_s, int(others_s / OTHERS_UNIT_S)


def _give_up() -> NoReturn:
    """End this process, which cannot come out of its collective. The launcher starts another worker in its place."""
    os.write(2, b"rdzv: this process is killed, because it is still blocked in a collective of a round that is over\n")
    os.kill(os.getpid(), signal.SIGKILL)
    raise AssertionError
