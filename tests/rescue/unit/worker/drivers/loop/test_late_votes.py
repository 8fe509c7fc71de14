"""A rank may finish its loop before the slowest one has voted."""

import threading

from rdzv.rescue.worker import run
from rdzv.rescue.worker.drivers.loop import agreement
from rdzv.rescue.worker.stores.slots import pace
from tests.rescue.unit.worker.loop_job import Script


def test_a_rank_that_learns_of_a_lack_of_memory_after_its_loop_still_meets_the_others(job, monkeypatch):
    has_ended = threading.Event()
    exchanges = threading.Semaphore(0)
    gather_rows = agreement.gather_rows

    def gather_late(channel, message, more):
        with channel.thread.away():
            assert has_ended.wait(60)
        exchanges.release()
        return gather_rows(channel, message, more=more)

    monkeypatch.setattr(agreement, "gather_rows", gather_late)
    monkeypatch.setattr(pace, "slots_that_fit", lambda *_, **__: 0)
    Script().by_epochs()
    has_ended.set()
    finish = run.before_next[-1]
    finish()
    assert exchanges.acquire(blocking=False), "the late vote"
    assert exchanges.acquire(blocking=False), "the other ranks would wait for ever before their next training"
