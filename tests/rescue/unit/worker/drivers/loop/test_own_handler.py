"""A loop goes on for its handler of SIGTERM, whenever the launcher's `hold` arrives (Own handler)."""

import pytest

from rdzv.api import stopping
from rdzv.page import sigterm
from rdzv.rescue.worker import launcher_link
from tests.rescue.unit.worker.loop_job import BATCHES, Script


@pytest.mark.timeout(120)
@pytest.mark.parametrize("order", [("freeze", "hand over"), ("hand over", "freeze")], ids=", ".join)
def test_the_updates_after_the_stop_are_not_held(job, monkeypatch, order):
    script = Script()
    guards = []
    done = []

    def freeze():
        guards[0].arrive()
        guards[0].freeze()
        done.append("freeze")

    def has_handler():
        guards.append(launcher_link._worker.holder.guard)
        if order[0] == "freeze":
            freeze()
        return True

    def hand_over():
        done.append("hand over")
        if order[1] == "freeze":
            freeze()

    monkeypatch.setattr(stopping.StopCaller, "should_stop", lambda _: script.state.step >= 3 and not done)
    monkeypatch.setattr(sigterm, "has_handler", has_handler)
    monkeypatch.setattr(stopping, "hand_over", hand_over)
    script.by_epochs()
    assert tuple(done) == order
    assert script.state.step == 3 * BATCHES
