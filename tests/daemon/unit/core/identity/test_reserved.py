"""Which nodes may found a job while those of a stored one may return (Reserved run id)."""

import pytest
from msgspec.structs import replace

from rendezvousd.common.model import JobWatermark
from rendezvousd.core.identity.instances import is_reserved
from tests.support.job_sim import JobSim

ALICE, BOB = 1001, 1002
NEW = JobWatermark()
IN_A_ROUND = JobWatermark(job_uid="later", round=1, round_uid="first", group_size=1)


def stored(sim):
    """Return the job as a daemon has loaded it at its instant 0."""
    return replace(sim.job, began_at=0.0, identity=replace(sim.job.identity, users=(ALICE,)))


@pytest.mark.parametrize(
    ("user", "watermark", "held_at"),
    [
        (ALICE, NEW, [0, 9]),
        (None, NEW, [0, 9]),
        (ALICE, JobWatermark(job_uid="without a round"), [0, 9]),
        (ALICE, IN_A_ROUND, []),
        (BOB, NEW, [0, 9, 11, 59]),
        (BOB, IN_A_ROUND, [0, 9, 11, 59]),
    ],
)
def test_a_reserved_run_id_holds_back_newcomers_and_other_users_for_longer(user, watermark, held_at):
    sim = JobSim("1")
    (member,) = sim.run("a")
    report = replace(member.state(sim.now), uid="newcomer", user=user, watermark=watermark)
    assert [now for now in (0, 9, 11, 59, 61) if is_reserved(stored(sim), report, now)] == held_at


@pytest.mark.parametrize("user", [ALICE, BOB, None])
def test_a_reserved_run_id_admits_the_nodes_of_its_job(user):
    sim = JobSim("1")
    (member,) = sim.run("a")
    assert not is_reserved(stored(sim), replace(member.state(sim.now), user=user), 0.0)


def test_an_ended_job_has_no_reserved_run_id():
    sim = JobSim("1")
    (member,) = sim.run("a")
    member.finish()
    sim.exchange(3)
    report = replace(member.state(sim.now), uid="newcomer", user=ALICE, watermark=NEW)
    assert not is_reserved(stored(sim), report, 0.0)
