"""Steps of a simulated job that tests of several rules share."""

from __future__ import annotations

from rendezvousd.core.membership.cause import Cause
from rendezvousd.core.persistence import record_reader, record_writer
from tests.support.job_sim import FakeNode, JobSim


class Unchecked:
    """Replaces the invariant checker, which knows one leader only."""

    def saw(self, *_):
        pass

    new_job = saw


def take_over(sim):
    record = record_writer.dump(sim.job)
    sim.now += 6
    sim.job_or_none = record_reader.load(record.head, record.parts, seed="next", now=sim.now)
    sim.reported_at.clear()
    sim.wait(0.1)


def cause(sim: JobSim) -> Cause:
    assert sim.round.cause is not None
    return sim.round.cause


def stop(sim: JobSim, *nodes: FakeNode) -> None:
    """Let these nodes receive that the round is over, stop their workers, and report it."""
    for node in nodes:
        sim.send(node)
        if node.alive:
            node.stopped()
        sim.report(node)
