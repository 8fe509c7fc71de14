"""Run one submission, and cause its events when its workers get to them."""

import contextlib
import math
import os
import signal
import threading
import time

from tests.lives.cluster import POLL_S, SETTLE_S
from tests.lives.history import Happening
from tests.lives.life import ENDS, GROWTH

NOTICE_S = 30  # from SIGTERM to SIGKILL, as in Slurm and Kubernetes
SILENCE_S = 200  # without a report, after which a job counts as hung. Its longest documented wait is two minutes


class Submission:
    def __init__(self, job, events, arguments, step_s, empty_rescue_folder):
        self._job = job
        self._events = list(events)
        self._arguments = arguments
        self._step_s = step_s
        self._empty_rescue_folder = empty_rescue_folder
        self._cluster = None
        self._broken_round = 0  # a round has only one event that ends it
        self._kill_at = {}  # by node
        self._endless_step = None
        self._reported_at = time.monotonic()
        self._has_ended = threading.Event()
        self._lock = threading.Lock()
        self._raising = None  # the report at which the other ranks raise too

    def run(self, cluster, nodes):
        self._cluster = cluster
        try:
            for _ in range(nodes):
                cluster.launch(self._arguments)
            while living := cluster.living():
                now = time.monotonic()
                self._job.has_hung |= now > self._reported_at + SILENCE_S
                due = [node for node in living if self._job.has_hung or now > self._kill_at.get(node, math.inf)]
                cluster.signal_hosts(due, signal.SIGKILL)
                time.sleep(POLL_S)
        finally:
            self._has_ended.set()
        self._job.codes = [process.returncode for process in cluster.launchers.values()]

    def answer(self, report):
        """Called in a thread for each report."""
        self._reported_at = time.monotonic()
        self._job.reports.append(report)
        if report.place == "gradients":
            time.sleep(self._step_s)
        with self._lock:
            event = self._take_due(report)
            if event and event.kind == "exception_on_all":  # the other ranks wait for the lock
                self._note(event, report)
                self._raising = _moment(report)
        if self._raising == _moment(report):
            return b"raise"
        if event:
            self._note(event, report)
            if event.kind == "exception":
                return b"raise"
            self._cause(event.kind, report)
        if report.place == "begin" and (report.training, report.step) == self._endless_step:
            self._has_ended.wait()
        return None

    def _take_due(self, report):
        if not self._events or report.round <= self._broken_round:
            return None
        event = self._events[0]
        is_its_rank = report.rank == event.rank % report.world or event.kind == "exception_on_all"
        if report.place != event.place or not is_its_rank or not self._has_progressed(report):
            return None
        if (report.training, report.step) < (event.training, event.step):
            return None
        if event.kind != "empty_rescue_folder":
            self._broken_round = math.inf if event.kind in ENDS else report.round
        return self._events.pop(0)

    def _has_progressed(self, report):
        """Three failures without a new step rightly end a job."""
        earlier = [(it.report.training, it.report.step) for it in self._job.happenings]
        return len(earlier) < 2 or (report.training, report.step - 1) > earlier[-1]

    def _note(self, event, report):
        if event.kind in ("replace_killed_host", "replace_warned_host"):
            self._cluster.wait_for_spare(self._cluster.launch(self._arguments))
        self._job.happenings.append(Happening(event, report, self._cluster.statement()))

    def _cause(self, kind, report):
        cluster = self._cluster
        if kind in ("kill_worker", "last_restart_fails"):
            _kill([report.pid])
        elif kind == "kill_all_workers":
            _kill({other.pid for other in self._job.reports if other.round == report.round})
        elif kind == "empty_rescue_folder":
            self._empty_rescue_folder()
        elif kind in ("replace_killed_host", "lose_host", "kill_all_hosts"):
            cluster.signal_hosts(cluster.living() if kind in ENDS else [report.node], signal.SIGKILL)
            self._has_ended.wait()  # the worker must not make another step while it dies
        elif kind == GROWTH:
            cluster.wait_for_spare(cluster.launch(self._arguments))
            time.sleep(2 * SETTLE_S)
        else:
            self._give_notice(kind, report)

    def _give_notice(self, kind, report):
        nodes = self._cluster.living() if kind in ENDS else [report.node]
        self._kill_at |= dict.fromkeys(nodes, time.monotonic() + NOTICE_S)
        if kind == "sigterm_all":
            self._cluster.signal_hosts(nodes, signal.SIGTERM)
        else:
            for node in nodes:
                self._cluster.signal_launcher(node, signal.SIGTERM)
        if kind == "sigterm_before_long_step":
            self._endless_step = (report.training, report.step + 1)
        self._has_ended.wait(None if kind == "sigterm_in_long_step" else SETTLE_S)


def _moment(report):
    return report.round, report.training, report.step, report.place


def _kill(pids):
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
