"""The page's record of steps and rounds stays small."""

from __future__ import annotations

import pytest

from rendezvousd.engine.timeline import POINTS_MAX, ROUNDS_MAX, Timeline
from tests.support.job_sim import JobSim

pytestmark = pytest.mark.smoke


def test_a_long_job_keeps_its_whole_curve_and_its_last_rounds():
    sim, timeline = JobSim("1", short_round_s=0.0), Timeline()
    sim.run("a")
    for step in range(100_000):
        if step % 1000 == 0:
            sim.restart(reason=str(step))
            sim.exchange()
            timeline.follow(sim.job, step)
        timeline.add_step(step, step)
    steps = [step for _, _, step in timeline.points]
    assert (steps[0], steps == sorted(steps)) == (0, True)
    assert POINTS_MAX / 3 < len(steps) <= POINTS_MAX
    assert list(timeline.rounds) == list(range(102 - ROUNDS_MAX, 102))
    assert timeline.rounds[100].cause.text == "alice asked for a restart: 99000"
