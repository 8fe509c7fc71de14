"""What failures after a resume cost at a daemon before 0.8. `Job` plays the daemon and the workers of one node."""

import random

import pytest
from msgspec.structs import replace

from rdzv.node.agent.facts import RescueNews, RescueWord, TrainingUsed, WorkerEnded, WorkersStarted
from rdzv.node.agent.model import WORKER_FAILED, Cause
from rdzv.node.agent.orders import DropRescue, LogLine, Spawn
from rdzv.node.agent.step import report
from rendezvousd.common.model import HOPELESS
from rendezvousd.common.resumes import may_follow_from_resume
from tests.node.unit.agent.agent_node import GATHERING, AgentSim

pytestmark = pytest.mark.smoke

TRAINING, STEPS = "out/.rescue/training", 100


class Job:
    def __init__(self, max_restarts, *, is_point=False, **config):
        self.sim, self.is_point = AgentSim(1, watches_work=True, **config), is_point
        self.sim.max_restarts = max_restarts
        self.saved, self.restarts, self.drops, self.starts, self.cause = 0, 0, [], [], None

    def says(self, word, text=TRAINING):
        uid = self.sim.worker_group.round_uid
        self.sim.receive(RescueNews(round_uid=uid, local_rank=0, word=RescueWord(word), text=text))

    def begin(self):
        sim, number = self.sim, len(self.starts) + 1
        sim.opened()
        seat = sim.assignment(number, restart_count=self.restarts)
        orders = sim.desired_state(seat, valid=seat.round_uid, watermark=number, cause=self.cause)
        drops = [it for it in orders if isinstance(it, DropRescue)]
        assert all(isinstance(it, Spawn) for it in orders[-1:]), "it is set aside before the workers start"
        self.saved, self.drops = 0 if drops else self.saved, self.drops + drops
        self.starts.append(self.saved)
        sim.receive(WorkersStarted(round_uid=seat.round_uid))
        sim.now += 60
        sim.receive(TrainingUsed(TRAINING, is_read_next=not self.is_point))
        if self.saved and not self.is_point:
            self.says("resumes")
        self.says("armed")

    def fails(self, step, error):
        """Return whether the job goes on. `step`: the last finished one."""
        sim, has_stepped = self.sim, step > self.saved
        if has_stepped:
            self.says("saved")
        if error == "unfit":
            self.says("unfit", "it has another shape")
        end = {"exit_code": 0, "signal": 9} if error == "kill" else {"exit_code": 1, "signal": 0, "text": error}
        uid, self.saved = sim.worker_group.round_uid, step
        sim.receive(WorkerEnded(round_uid=uid, local_rank=0, at=sim.now, step=step if has_stepped else None, **end))
        failure = sim.worker_group.failures[0]
        self.restarts += not (
            report(sim.agent).work.has_resumed and may_follow_from_resume(failure.kind, failure.signal)
        )
        self.cause = Cause(kind=WORKER_FAILED, failure=failure)
        sim.desired_state(GATHERING, watermark=len(self.starts), cause=self.cause)
        self.cause = replace(self.cause, failure=replace(failure, text=""))
        sim.gone()
        return self.restarts <= sim.max_restarts and failure.kind not in HOPELESS

    def run(self, fault):
        """Return whether it succeeds. `fault` gets the step that a round begins after."""
        for _ in range(200):
            self.begin()
            if (found := fault(self.saved)) is None or found[0] >= STEPS:
                return True
            if not self.fails(*found):
                return False
        pytest.fail("the job never ends")

    def lines(self):
        return " ".join(it.text for it in self.sim.orders if isinstance(it, LogLine))


@pytest.mark.parametrize("is_point", [False, True])
@pytest.mark.parametrize("seed", range(100))
def test_set_aside_a_job_that_torchrun_would_finish_finishes(seed, is_point):
    chance = random.Random(seed)
    real = [chance.choice(["kill", "ValueError: a bad batch"]) for _ in range(chance.randint(1, 4))]
    job, delay = Job(len(real), is_point=is_point), chance.choice([0, 1, 7, 30])
    planted = chance.choice(["unfit", "KeyError: log"])

    def fault(began):
        if real and (not began or (delay and chance.random() < 0.3)):
            return began + (1 if began else chance.randint(1, 60)), real.pop()
        return (began + delay, planted) if began else None

    assert job.run(fault)


def test_set_aside_needs_two_rounds_without_a_new_step_and_says_so():
    job, faults = Job(3), [(14, "kill"), (19, "KeyError"), (19, "KeyError"), (19, "KeyError")]
    assert job.run(lambda _: faults.pop(0) if faults else None)
    assert (job.starts, job.restarts, job.drops) == ([0, 14, 19, 19, 0], 1, [DropRescue(TRAINING)])
    assert "uses no restart" in job.lines()
    assert "set aside, because two resumed rounds failed without a new step" in job.lines()


def test_a_rescue_that_does_not_fit_is_set_aside_at_once():
    job, faults = Job(1), [(14, "kill"), (14, "unfit")]
    assert job.run(lambda _: faults.pop(0) if faults else None)
    assert job.starts == [0, 14, 0]


@pytest.mark.parametrize("faults", [[(14, "kill")] * 5, [(step, "CUDA error") for step in (10, 20, 30, 40, 50)]])
def test_kills_and_errors_with_progress_keep_the_rescue(faults):
    job, left = Job(5), list(faults)
    assert job.run(lambda _: left.pop(0) if left else None)
    assert job.starts == [0, *(step for step, _ in faults)]


@pytest.mark.parametrize(("max_restarts", "rounds"), [(1, 4), (3, 6), (1000, 6)])
def test_a_bug_of_the_script_ends_the_job_after_one_start_without_the_rescue(max_restarts, rounds):
    job = Job(max_restarts, no_progress_restarts=3)
    assert not job.run(lambda _: (50, "ZeroDivisionError"))
    assert (len(job.starts), job.starts.count(0)) == (rounds, 2)


def test_a_script_that_fails_after_any_few_steps_ends_the_job():
    job = Job(2)
    assert not job.run(lambda began: (began + 3, "MemoryError"))
    assert len(job.starts) < 12


def test_the_second_time_the_script_chooses_its_checkpoint_and_later_failures_use_restarts():
    job = Job(1)

    def fault(_):
        job.says("resumes")  # as from a checkpoint that rdzvrun has chosen
        return job.saved, "unfit"

    assert not job.run(fault)
    assert [it.with_record for it in job.drops][:2] == [False, True]
