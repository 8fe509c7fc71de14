"""Any history in which the leader changes at any moment. Each leader continues from the record, and nodes notice only a
delay.

The histories and the invariants are those of test_invariants.py. HUNT=5000 searches longer, as there.
"""

from __future__ import annotations

from hypothesis import settings
from hypothesis.stateful import invariant, precondition, rule
from msgspec.structs import replace

from rendezvousd.core.events import TimePassed
from rendezvousd.core.membership.cause import LONG_AGO_S
from rendezvousd.core.persistence.record_reader import LATER_S, load
from rendezvousd.core.persistence.record_writer import Record, dump
from tests.daemon.sim.job_history import JobHistory
from tests.support.slow import HUNT


class TakeoverHistory(JobHistory):
    def __init__(self) -> None:
        super().__init__()
        self.record: Record | None = None
        self.terms = 0

    @invariant()
    def the_record_is_made_of_what_changed(self) -> None:
        """An incremental record equals a complete new one."""
        job = self.sim.job_or_none
        if job is None:
            return
        self.record, whole = dump(job, self.record), dump(job)
        assert (self.record.head, self.record.parts) == (whole.head, whole.parts)

    @precondition(lambda self: self.sim.job_or_none is not None)
    @rule()
    def another_leads(self) -> None:
        sim = self.sim
        record = dump(sim.job)
        self.terms += 1
        self.record = None
        sim.job_or_none = load(record.head, record.parts, seed=f"term {self.terms}", now=sim.now)
        self._update_the_checker()
        sim.apply(TimePassed())
        sim.now += 2 * LATER_S  # no node reports at the same instant

    def _update_the_checker(self) -> None:
        """Give the checker the knowledge of a new leader."""
        checker, now = self.sim.checker, self.sim.now
        for uid, word in checker.words.items():
            checker.words[uid] = replace(word, offer=None, outcome_seen="")
        job = self.sim.job
        gone_s = job.lease_s + job.spec.timing.kill_s
        # Workers that must have ended by now no longer matter.
        checker.unheard = {uid: now for uid, at in checker.unheard.items() if now <= at + gone_s}
        record = checker.record
        if record is None:
            return
        record.reported.clear()  # a failure that a node reports again counts from its true time
        earliest = min((e.at for e in record.causes), default=0.0)
        shift_s = LATER_S if any(it.kind.is_failure and it.at == earliest for it in record.causes) else -LONG_AGO_S
        for cause in record.causes:
            cause.at = now + shift_s + (cause.at - earliest)


TakeoverHistory.TestCase.settings = settings(JobHistory.TestCase.settings, max_examples=HUNT or 30)
TestAnyTakeover = TakeoverHistory.TestCase
