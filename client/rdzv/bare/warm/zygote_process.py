"""A zygote, and a process that it forked in advance, as the spawner sees them."""

from __future__ import annotations

import contextlib
import os
import select
import socket
import time

from ..signal_state import Given, of_zygote
from ..starting import StartRequest, read_now, start
from ..wire import Channel, Gone

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ..wire import Body
    from .preload.lesson import Task

NEVER = float("inf")


class Zygote:
    """A zygote as a child process of the spawner."""

    def __init__(self, sock: socket.socket, pid: int, start_fd: int, modules: list[str]) -> None:
        """`start_fd`: reports the result of its start. `modules`: its modules to import."""
        self.pid = pid
        self.channel = Channel(sock)
        self.ready = False
        self._began_at = time.monotonic()
        self.took_s = 0.0  # until it was ready
        self.start_fd = start_fd
        self.modules = modules
        self.importing = ""  # the module that it is importing or has imported last
        self.import_began = NEVER
        self.refused: list[str] = []  # reasons for skipped modules that are not reported yet
        self.left_out: dict[str, list[str]] = {}  # as in a task
        self.untested: list[str] = []  # modules that it has skipped, because they are not listed
        self.is_spoilt = False  # it will never be ready, and only looks for more modules to leave out
        self.problem: Body = {}
        self.error = ""  # the exception that has ended it
        self.generation = 0  # numbers the zygotes with learned modules; 0: it has none

    @classmethod
    def start(cls, order: StartRequest, given: Given) -> Zygote:
        """Start the first zygote by exec. Raises OSError."""
        ours, theirs = socket.socketpair()
        prepare = order.body["prepare"]
        with theirs:
            order.fds.append(os.dup(theirs.fileno()))
            try:
                zygote = cls(ours, *start(order, of_zygote(given)), prepare["modules"])
            except OSError:
                ours.close()
                raise
        signals = {"ignored": list(given.ignored), "blocked": list(given.blocked)}
        with contextlib.suppress(Gone):  # its Python cannot be run, for example; `reap` returns the reason
            zygote.channel.post({**prepare, **signals})
        return zygote

    def fork_warm_zygote(self, task: Task) -> Zygote:
        """Make it fork the next zygote, which imports these modules too. Its pid is 0 until `read_pid`. Raises Gone,
        OSError."""
        return self._fork_with_socket({"warm": task}, task["named"])

    def fork_reserve(self) -> Zygote:
        """Make it fork a process that becomes the first worker that it is asked to fork. Its pid is 0 until `read_pid`.
        Raises Gone, OSError."""
        return self._fork_with_socket({"reserve": True}, [])

    def _fork_with_socket(self, body: Body, modules: list[str]) -> Zygote:
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                return Zygote(ours, 0, self._request(body, [theirs.fileno()]), modules)
            except OSError:
                ours.close()
                raise

    def read_pid(self) -> None:
        """Read the pid of a warm zygote, if it is known yet."""
        if not self.pid:
            text = read_now(self.start_fd) or b""
            if text.isdigit():
                self.pid = int(text)
            elif text:
                self.problem = {"text": text.decode("utf-8", "replace")}

    def fork(self, order: StartRequest, log: Sequence[int]) -> int:
        """Make it fork a process for the order's script. Return a descriptor that yields the pid or an error text.
        It ends without data if the process will never be forked. The order's descriptors are copied. `log`: that of
        a worker's import log. Raises Gone, OSError."""
        body = {name: order.body[name] for name in ("argv", "env", "cpus", "hooks")}
        return self._request({**body, "worker": order.is_worker}, [*order.fds, *log])

    def _request(self, body: Body, fds: list[int]) -> int:
        """Request a process. Return the descriptor for its pid. Raises Gone, OSError."""
        start_fd, child_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            self.channel.post(body, [*fds, child_fd])
        except OSError:  # includes Gone
            os.close(start_fd)
            raise
        finally:
            os.close(child_fd)
        return start_fd

    def receive(self) -> None:
        """Process its messages. Raises Gone."""
        for body, fds in self.channel.receive():
            for fd in fds:
                os.close(fd)  # its messages have no descriptors
            match body["is"]:
                case "ready":
                    self.ready = True
                    self.took_s = time.monotonic() - self._began_at
                case "importing":
                    self.importing, self.import_began = body["name"], time.monotonic()
                case "refused":
                    self.refused.append(body["text"])
                case "left_out":
                    self.left_out.update(body["modules"])
                case "spoilt":
                    self.is_spoilt = True
                case "untested":
                    self.untested = body["modules"]
                case "error":
                    self.error = body["text"]
                case _:
                    self.problem = body

    def rehearse(self) -> None:
        """Let a reserve prepare its memory."""
        with contextlib.suppress(Gone):
            self.channel.post({"rehearse": True})

    def report_refused(self, post: Callable[[Body], None]) -> None:
        for text in self.refused:
            post({"is": "refused", "name": "", "text": text, "exit_code": 0, "signal": 0})
        self.refused.clear()

    def close(self) -> None:
        """Close its socket, which makes it exit."""
        self.channel.close()
        os.close(self.start_fd)

    def reap(self) -> Body:
        """Return the reason for its death: `text`, and `missing` if torch is not installed."""
        try:
            while not self.problem and select.select([self.channel], [], [], 0)[0]:
                self.receive()
        except Gone:
            pass
        text = (read_now(self.start_fd) or b"").decode("utf-8", "replace")
        self.close()
        return {"text": self.problem.get("text", text), "missing": self.problem.get("missing", False)}
