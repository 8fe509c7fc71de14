"""Run each case that changes its process in its own fork, so that no later case meets its hooks, threads or globals.

pytest-forked would fork the process of pytest. Once earlier cases have started the threads of gRPC or OpenMP there,
such a fork deadlocks. So pytest's process forks a parent before its first case. That parent runs no case itself. It
imports what the cases share, and forks once for each of them.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import multiprocessing
import multiprocessing.util
import os
import signal
import sys
import threading
import traceback
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection, Pipe, wait
from typing import Any

import pytest
from _pytest.runner import runtestprotocol


@dataclass(frozen=True)
class Outcome:
    """How the fork of a case has ended."""

    exit_code: int  # negative: the number of a signal
    reports: list[dict[str, Any]]  # serialised; empty if the fork has crashed


def is_forked(item: pytest.Item) -> bool:
    mark = item.get_closest_marker("forked")
    return mark is not None and mark.args != (False,)


class ForkedCases:
    """The plug-in for the mark `forked`. `warm_up` runs once in the parent, and must start no thread."""

    def __init__(self, warm_up: Callable[[], None]) -> None:
        self._warm_up = warm_up
        self._numbers: dict[pytest.Item, int] = {}
        self._to_parent: Connection | None = None  # None in the parent and its forks
        self._reports: list[pytest.TestReport] = []

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self, session):
        self._numbers = {item: number for number, item in enumerate(session.items) if is_forked(item)}
        if not self._numbers or session.config.option.collectonly:
            return (yield)
        session.config._tmp_path_factory.getbasetemp()  # or each fork would create one, and remove older ones
        ours, theirs = Pipe()
        parent = _fork(lambda: self._serve(session, theirs), closes=ours)
        theirs.close()
        self._to_parent = ours
        try:
            return (yield)
        finally:
            with ours, contextlib.suppress(OSError):
                ours.send(None)
            os.waitpid(parent, 0)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item, nextitem):
        if item not in self._numbers:
            return None
        if self._to_parent is None:
            self._reports = runtestprotocol(item, log=False)
            return True
        # The fork has its own timers, which print its stacks.
        item.ihook.pytest_timeout_cancel_timer(item=item)
        faulthandler.cancel_dump_traceback_later()
        item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        self._to_parent.send(self._numbers[item])
        for report in _reports_of(item, self._to_parent.recv()):
            item.ihook.pytest_runtest_logreport(report=report)
        item.session._setupstate.teardown_exact(nextitem)  # the last case here has kept what it shares with this one
        item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
        return True

    def _serve(self, session: pytest.Session, to_pytest: Connection) -> None:
        """Be the parent, until pytest sends None or dies."""
        plugins = session.config.pluginmanager
        for plugin in plugins.get_plugins():
            if type(plugin).__name__ == "WorkerInteractor":  # only one process may write to the channel of xdist
                plugins.unregister(plugin)
        is_warm = False
        with contextlib.suppress(EOFError, BrokenPipeError, KeyboardInterrupt):
            while (number := to_pytest.recv()) is not None:
                if not is_warm:
                    _prepare(self._warm_up)
                    is_warm = True
                to_pytest.send(self._run_in_fork(session.items[number], to_pytest))

    def _run_in_fork(self, item: pytest.Item, to_pytest: Connection) -> Outcome:
        reader, writer = Pipe(duplex=False)
        with reader, writer:
            pid = _fork(lambda: self._run(item, writer), closes=to_pytest)
            # The end of the pipe would be no sign of a crash, because the case's own forks inherit it.
            while not (ready := wait([reader, to_pytest], timeout=0.1)):
                if os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                    break
            if to_pytest in ready:  # pytest has ended
                os.kill(pid, signal.SIGKILL)
            reports = reader.recv() if reader.poll() else []
            return Outcome(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), reports)

    def _run(self, item: pytest.Item, writer: Connection) -> None:
        """Be the fork. The whole hook runs again, because its wrappers set the timeout and the filters of warnings."""
        config = item.config
        config.hook.pytest_runtest_protocol(item=item, nextitem=None)
        for child in multiprocessing.active_children():  # such as the persistent processes of a DataLoader
            child.kill()
        multiprocessing.util._run_finalizers()  # they remove its temporary folders
        writer.send([config.hook.pytest_report_to_serializable(config=config, report=it) for it in self._reports])


def _prepare(warm_up: Callable[[], None]) -> None:
    gc.disable()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        warm_up()
        gc.collect()
    assert threading.active_count() == 1, f"a fork would lack these threads: {threading.enumerate()}"
    gc.freeze()  # each training searches the heap, and each collection would copy the parent's pages
    gc.enable()


def _fork(main: Callable[[], None], *, closes: Connection) -> int:
    """Call `main` in a new process, and return its id."""
    sys.stdout.flush()
    sys.stderr.flush()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # about the thread of xdist, which only reads its channel
        pid = os.fork()
    if pid:
        return pid
    code = 1
    try:
        closes.close()
        main()
        code = 0
    except Exception:  # noqa: BLE001 -- it must not return into the caller's copy of pytest
        traceback.print_exc()
    finally:
        with contextlib.suppress(Exception):
            sys.stdout.flush()
        os._exit(code)


def _reports_of(item: pytest.Item, outcome: Outcome) -> list[pytest.TestReport]:
    config = item.config
    if outcome.reports:
        return [config.hook.pytest_report_from_serializable(config=config, data=it) for it in outcome.reports]
    output = config.pluginmanager.getplugin("capturemanager").read_global_capture()  # the fork shares these files
    sections = [("Captured stdout call", output.out), ("Captured stderr call", output.err)]
    crash = f"the fork of this case has ended with exit code {outcome.exit_code}, and without a report"
    return [
        pytest.TestReport(item.nodeid, item.location, {}, "failed", crash, "call", sections),
        pytest.TestReport(item.nodeid, item.location, {}, "passed", None, "teardown"),
    ]
