"""A schedule of the benchmark's month, on the real cores of the daemon and the launchers."""

from itertools import count

from tests.bench.month.faults import FLAKY_STEPS, OUTAGE_S, TAKE_A_SEAT
from tests.bench.month.schedule import Kind, draw
from tests.daemon.sim.outage_job import KILL, SEGFAULT, STALE, OutageJob

ERRORS = {Kind.KILL: KILL, Kind.EXCEPTION: "RuntimeError: on order", Kind.HANG: "TimeoutError: in place of a hang"}


class ScheduledMonth:
    """Two nodes and a spare. As in the benchmark, a new host comes only when the job trains without the old one."""

    def __init__(self, seed):
        self.schedule = draw(seed)
        self._names = (f"h{number}" for number in count())
        checks = {"has_health_command": True, "enforced_checks": frozenset({"command"})}
        self.job = OutageJob("", (2, 2), restarts=100, steps=10**6, step_s=1.0, on_event="true", **checks)
        for _ in range(3):
            self.job.add(next(self._names))
        self.veteran = self.job.roster()[self.schedule.veteran_rank]
        self.veteran_was_spare = False

    def play(self):
        """Raises AssertionError if a faulty host keeps its seat, or a sound one gets a verdict."""
        for incident in self.schedule.incidents:
            roster = self.job.roster()
            self.veteran_was_spare |= self.veteran not in roster
            name = roster[incident.fault.rank]
            if name == self.veteran and incident.fault.kind in TAKE_A_SEAT:
                name = roster[1 - incident.fault.rank]
            self._cause(incident.fault.kind, name, incident.step)
            self._overlap(incident.overlapping)
            if incident.fault.kind in TAKE_A_SEAT:
                assert name not in self.job.roster(), f"{name} has kept its seat"
                self.job.lose(name)
                self.job.add(next(self._names))
            bad = {case.verdict.node_name for case in self.job.job.failures.hosts.cases if case.verdict.is_confirmed}
            assert bad <= self.job.unfit
        self.job.steps = self.schedule.steps
        assert self.job.run(lambda _: None)

    def _cause(self, kind, name, step):
        job = self.job
        if kind in ERRORS:
            job.fail(name, ERRORS[kind], step - job.saved)
        elif kind is Kind.FLAKY:
            job.fail(name, SEGFAULT, step - job.saved)
            if name in job.roster():
                job.fail(name, SEGFAULT, FLAKY_STEPS)
        elif kind is Kind.UNFIT:
            job.unfit.add(name)
            job.fail(name, SEGFAULT, step - job.saved)
        elif kind is Kind.OUTAGE:
            job.fail("", STALE, step - job.saved)
            ends_at = job.now + OUTAGE_S
            while job.now < ends_at:
                job.fail("", STALE, 0)
        elif kind in TAKE_A_SEAT:
            job.fail("no worker", KILL, step - job.saved)
            job.lose(name)

    def _overlap(self, fault):
        if fault is not None and fault.kind is Kind.KILL:
            self.job.fail(self.job.roster()[fault.rank], KILL, 0)
        elif fault is not None and fault.kind is Kind.DAEMON:
            self.job.roster()
            self.job.restart_daemon()
            self.job.roster()
