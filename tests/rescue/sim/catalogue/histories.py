"""Histories of jobs, and how one is played."""

from __future__ import annotations

import math
import random
import tempfile
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from rdzv.rescue.worker import resuming
from rdzv.rescue.worker.stores.slots import bringing
from tests.rescue.sim.catalogue import storage
from tests.rescue.sim.catalogue.hosts import Machines
from tests.rescue.sim.catalogue.jobs import (
    CRASH,
    DEATH,
    FIRST_DEATH,
    KILL,
    LEAVE,
    NOTICE,
    SUCCESS,
    Job,
    Round,
    Submission,
)

PLACES = ("folder", "bucket")


def job(*rounds, **options):
    return Submission(rounds, **options)


def down(*rounds, **options):
    return job(*rounds, run="down", **{"run_id": "down"} | options)


CHAIN = {"takes_latest": True, "disk": "same", "run_id": "same"}
STAGES = {"trainings": 2, "gap": 4, "write_interval_s": 999}
HISTORIES = {
    "restarts": [job(Round(3, KILL), Round(3, FIRST_DEATH), Round(3, LEAVE), Round(1, NOTICE))],
    "requeues": [job(Round(4, CRASH)), job(Round(2, NOTICE), run_id="random")],
    "two trainings": [job(Round(3, KILL), Round(3, NOTICE), trainings=2), job(Round(1, NOTICE), trainings=2)],
    "an end in a gap": [job(Round(9, KILL), Round(9, DEATH), Round(1, NOTICE), **STAGES)],
    "two run ids": [job(Round(2, SUCCESS)), down(Round(3, NOTICE)), job(Round(2, SUCCESS))],
    "two lineages": [job(Round(3, NOTICE)), down(Round(2, SUCCESS), lineage="8")],
    "two chains": [job(Round(3, NOTICE), **CHAIN), down(Round(2, SUCCESS), folder="other", **CHAIN)],
    "a full disk": [job(Round(4, KILL, is_full=True), Round(3, NOTICE))],
    "a bad mount": [job(Round(3, KILL), Round(2, KILL, (1, "shared", 30)), Round(2, NOTICE, (0, "shared", 30)))],
    "a blip at a requeue": [job(Round(3, NOTICE), nodes=1), job(Round(2, NOTICE, (0, "shared", 60)), nodes=1)],
    "a blip of the partner": [job(Round(4, FIRST_DEATH), Round(2, NOTICE, (0, "partner", 30)), write_interval_s=999)],
    "an outage at a requeue": [
        job(Round(9, NOTICE), nodes=1),
        job(Round(4, NOTICE, (0, "shared", 125)), nodes=1, disk="same"),
    ],
    "an outage at a restart": [job(Round(9, LEAVE), Round(4, NOTICE, (0, "shared", 125)), nodes=1)],
    "an outage of the bucket alone": [
        job(Round(1, CRASH), nodes=1, disk="same"),
        job(Round(9, NOTICE), nodes=1),
        job(Round(4, NOTICE, (0, "shared", 125)), nodes=1, disk="same"),
    ],
    "a full disk and a dead host": [job(Round(4, DEATH, is_full=True), Round(1, NOTICE), nodes=1)],
    "one node": [job(Round(4, DEATH), Round(1, NOTICE), nodes=1)],
    "an old snapshot": [job(Round(7, CRASH), write_interval_s=999)],
}


class History:
    """Plays jobs, and then one more requeue of each unfinished run, without any fault."""

    def __init__(self, submissions, place, faults=(), *, has_draws=True):
        self.place = place
        self.has_draws = has_draws
        self.stored = Counter()  # by run: the furthest step that a job has reported as written
        self.succeeded = set()
        self.unsaved_steps = 0
        self.resumed = []  # the first step of each round
        outages = [planned.away[2] for given in submissions for planned in given.rounds if planned.away]
        outages += [
            math.inf if fault.kind in (storage.LONG_OUTAGE, storage.CRASHES) else storage.SHORT_S for fault in faults
        ]
        self.has_long_outage = sum(outages) >= 120
        self._submissions = submissions
        self._faults = faults
        self._writers = {}  # the run of each shard

    def play(self, *, meets_faults=False):
        """A drawn fault may be missed, because the number of polls depends on the order of threads."""
        with tempfile.TemporaryDirectory() as top, pytest.MonkeyPatch.context() as patch:
            patch.setattr(resuming, "_earlier", None)
            for name in ("indexes", "beside_shards"):
                patch.setattr(bringing, name, None)
            with Machines(Path(top).resolve(), patch, self._faults) as self.machines:
                for number, submission in enumerate(self._submissions):
                    has_crashed = self._run(f"job{number}", submission)
                    # Its batch script does not go on. A new run id in its lineage would count as its requeue.
                    if has_crashed and submission.rounds[-1].end == SUCCESS:
                        self._run(f"requeue{number}", replace(submission, rounds=submission.rounds[-1:]))
                self.calls = self.machines.storage.calls.copy()
                assert not (meets_faults and self.machines.storage.faults), "no call has the fault's name"
                self.has_long_outage = False
                for run, last in {submission.run: submission for submission in self._submissions}.items():
                    if self.stored[run]:
                        self._run(f"last-{run}", replace(last, rounds=(Round(0, CRASH),)))
        return self

    def _run(self, uid, submission):
        """Return whether a fault has ended the job."""
        has_crashed = Job(self, uid, submission).run()
        self.machines.storage.host = None
        shards = set(self.machines.storage.shared.rglob("*.shard"))
        assert all(run == submission.run for path, run in self._writers.items() if path not in shards), "Others stay"
        self._writers = {path: self._writers.get(path, submission.run) for path in shards}
        return has_crashed


def all_calls(submissions, place):
    """Return the host and the name of each call to a place, in a history without faults."""
    return History(submissions, place).play().calls


def drawn(seed):
    """Return a random history of two runs."""
    chance = random.Random(seed)
    shape = {"nodes": chance.choice((1, 2, 3)), "trainings": chance.choice((1, 1, 2))}
    shape["gap"] = chance.choice((0, 4))
    submissions = []
    for _ in range(chance.randint(2, 4)):
        ends = [
            *chance.choices((KILL, DEATH, FIRST_DEATH, LEAVE), k=chance.randrange(3)),
            chance.choice((NOTICE, CRASH, SUCCESS)),
        ]
        rounds = [Round(chance.randint(1, 5 + shape["gap"]), end, is_full=chance.random() < 0.1) for end in ends]
        submissions.append(job(*rounds, **shape) if chance.random() < 0.6 else down(*rounds, lineage="8", **shape))
    place = chance.choice(PLACES)
    calls = chance.sample(all_calls(submissions, place), 3)
    faults = [storage.Fault(*call, chance.choice(storage.KINDS)) for call in calls]
    return History(submissions, place, faults, has_draws=chance.random() < 0.5)
