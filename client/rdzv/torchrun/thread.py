"""Run the daemon connection in a thread, while torch's agent works in the main thread."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from typing import TYPE_CHECKING, Any, TypeVar

from rdzv.node.agent.model import Assignment, Cause
from rdzv.node.cli.node_options import NodeOptions
from rdzv.node.hosting.moving import Meeting
from rdzv.node.hosting.own_daemon import END_S
from rdzv.node.output.wait import substance
from rendezvousd.common import aio

if TYPE_CHECKING:
    from rdzv.torchrun.driver import TorchNode

log = logging.getLogger("rdzv.torchrun")

T = TypeVar("T")

WAIT_QUIET_S = 2.0  # print a wait after this time, and each new reason
WAIT_AGAIN_S = 30.0  # repeat an unchanged reason after this time
LEAVE_S = 10.0  # to leave the job: a lease, and the last report
JOIN_S = END_S + 5.0  # for the thread to end after that, and with it a daemon that this node hosts


class NodeFailed(Exception):
    """The thread has ended because of a bug, which it has logged."""


class Node:
    """One node of a job. Methods block and must be called from one thread. Signal handlers of the main thread may
    interrupt them.

    The thread starts with the first `next_assignment`, and ends with `leave`.
    """

    def __init__(self, options: NodeOptions, meeting: Meeting | None) -> None:
        self._options, self._meeting = options, meeting
        self._node: TorchNode | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._left = False

    def next_assignment(self) -> tuple[Assignment, Cause | None]:
        """Wait for the next round. Return this node's assignment, and why the last round broke. The caller has stopped
        all workers. Raises JobOver and NodeFailed."""
        self._start()
        return self._call(lambda node: node.next_assignment(), log_reason=True)

    def started(self) -> None:
        """Report that the workers of the round are running."""
        self._call(lambda node: node.started())

    @property
    def stop_requested(self) -> bool:
        """Return whether the agent must stop its workers and call `next_assignment`."""
        return self._node is not None and self._node.stop_requested

    @property
    def run_id(self) -> str:
        """Return the run id that the daemon has chosen; empty: it is as in the options."""
        return "" if self._node is None else self._node.run_id

    @property
    def job_uid(self) -> str:
        """Return the job's identity; empty before the first assignment."""
        return "" if self._node is None else self._node.job_uid

    def token_file(self, run_id: str) -> str:
        """Return the file with the workers' token. Empty: the token cannot be replaced, or there is no directory for
        the file."""
        return self._call(lambda node: node.token_file(run_id))

    def succeeded(self) -> None:
        """Report that all workers have succeeded, and that this node will start no more."""
        self._call(lambda node: node.succeeded())

    def wait_for_others(self, within_s: float) -> bool:
        """Call this after `succeeded`. Return True when the job no longer needs this node, or False after
        `within_s`."""
        try:
            self._call(lambda node: node.wait_for_others(), within_s=within_s)
        except TimeoutError:
            return False
        return True

    def leave(self, reason: str) -> None:
        """Leave the job. The caller has stopped all workers. Idempotent, and raises nothing."""
        thread, node = self._thread, self._node
        if self._left or thread is None or node is None:
            return
        self._left = True
        try:
            self._call(lambda node: node.leave(reason), within_s=LEAVE_S)
        except (NodeFailed, TimeoutError):
            log.debug("rendezvousd: left without a reply from the daemon")
        finally:
            self._post(node.close())
            thread.join(JOIN_S)

    # -------------------------------------------------------------------------------------------- the other thread

    def _start(self) -> None:
        if self._thread is not None:
            return
        ready: Future[TorchNode] = Future()
        self._thread = threading.Thread(target=self._run, args=(ready,), name="rendezvousd", daemon=True)
        self._thread.start()
        try:
            self._node = ready.result()
        except Exception as problem:
            raise NodeFailed(f"cannot start the connection to a daemon: {problem}") from problem

    def _run(self, ready: Future[TorchNode]) -> None:
        try:
            aio.run(self._connect(ready))
        except Exception as problem:
            if not ready.done():
                ready.set_exception(problem)
            else:
                log.exception("rendezvousd: this node cannot go on")

    async def _connect(self, ready: Future[TorchNode]) -> None:
        self._loop = asyncio.get_running_loop()
        from rdzv.torchrun.driver import TorchNode

        node = TorchNode(self._options, self._meeting)
        ready.set_result(node)
        await node.run()

    def _call(
        self,
        what: Callable[[TorchNode], Coroutine[Any, Any, T]],
        *,
        within_s: float | None = None,
        log_reason: bool = False,
    ) -> T:
        """Run a coroutine in the other thread and return its result. Raises NodeFailed, and TimeoutError after
        `within_s`. If the wait ends early, the coroutine is cancelled."""
        assert self._node is not None
        future = self._post(what(self._node))
        wait_s = WAIT_QUIET_S if log_reason else within_s
        printed, repeat_at = "", 0.0
        try:
            while True:
                try:
                    return future.result(wait_s)
                except FutureTimeoutError:  # not the built-in class on Python 3.10
                    if future.done():
                        return future.result()
                    if not log_reason:
                        raise TimeoutError from None
                    why = self._node.waits_for or "waiting for a daemon"
                    if substance(why) != printed or time.monotonic() >= repeat_at:
                        log.warning("rendezvousd: %s", why)
                        printed, repeat_at = substance(why), time.monotonic() + WAIT_AGAIN_S
        except CancelledError:
            raise NodeFailed("the thread with the daemon connection has ended") from None
        finally:
            future.cancel()

    def _post(self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        assert self._loop is not None
        try:
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        except RuntimeError:  # the loop is closed
            coroutine.close()
            ended: Future[T] = Future()
            ended.cancel()
            return ended
