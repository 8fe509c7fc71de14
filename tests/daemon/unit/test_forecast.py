"""What rdzvctl prints before a stop. It promises no save that the script will not make."""

from types import SimpleNamespace

import pytest

from rdzv.operator import forecast
from rdzv.operator.records import Checkpoint, Unsaved

SAVED = Checkpoint(path="last.pt", step=100, age_s=40, interval_s=100)


def job(checkpoint, *, handles_sigterm=False, saves_at_stop=False):
    answers = [
        Unsaved(steps=steps, seconds=seconds, handles_sigterm=handles_sigterm, shutdown_timeout_s=30)
        for steps, seconds in ((46, 40), (146, 140))  # the second node sees no saves
    ]
    nodes = [SimpleNamespace(progress=SimpleNamespace(unsaved=it, saves_at_stop=saves_at_stop)) for it in answers]
    return SimpleNamespace(state="running", nodes=nodes, checkpoint=checkpoint)


@pytest.mark.parametrize(
    ("of_job", "grace_s", "words"),
    [
        (job(SAVED), 300, "until the script's next checkpoint, which is due in about"),
        (job(None), 300, "If none comes"),
        (job(SAVED), 80, "stop now, because the grace ends before the next checkpoint"),
        (job(SAVED), 30, "stop now, because the grace is no longer than their --shutdown-timeout"),
        (job(SAVED), 0, "With --grace"),
        (job(SAVED, handles_sigterm=True), 300, "get SIGTERM now"),
    ],
)
def test_the_forecast_names_the_steps_at_stake(of_job, grace_s, words):
    text = forecast.of_stop(of_job, grace_s)
    assert words in text
    assert "46 steps" in text
    assert "146" not in text


def test_workers_that_ask_should_stop_may_save():
    assert "may save their state first" in forecast.of_stop(job(None, saves_at_stop=True), 60)
