"""Round 1 says what a failure will cost."""

import os
import threading
import time
from types import SimpleNamespace

import pytest
from torch.utils.data import DataLoader

import rdzv
from rdzv.bare.wire import RESCUE_SOCKET
from rdzv.rescue.node.risk import Counters, TrainingRisk
from rdzv.rescue.worker import launcher_link, messages
from rdzv.rescue.worker.data import reading_time, resumable_iterable
from tests.rescue.unit.worker.pipelines import BATCHES, Rows, Stream
from tests.rescue.unit.worker.scripts import endless, lines


def test_a_rank_that_a_worker_has_started_says_once_that_it_is_not_rescued(worker, monkeypatch, caplog):
    monkeypatch.setenv(RESCUE_SOCKET, f"3:4:{os.getppid()}")
    for _ in range(2):
        assert list(rdzv.batches(rdzv.State(), "a")) == [(0, "a")]
    assert caplog.messages == [f"rdzv: {launcher_link.SPAWNED}"]


@pytest.mark.parametrize(("workers", "is_named"), [(1, True), (2, False)])
def test_the_only_worker_of_a_node_says_so_for_its_children(worker, monkeypatch, caplog, workers, is_named):
    monkeypatch.setenv("LOCAL_WORLD_SIZE", str(workers))
    would_child_print = launcher_link.start_processes(lambda: RESCUE_SOCKET in os.environ)
    assert len(caplog.messages) == is_named != would_child_print
    assert RESCUE_SOCKET in os.environ


@pytest.mark.parametrize(
    ("is_stream", "restart_s", "is_named"), [(True, 25, True), (True, 99, False), (False, 1, False)]
)
def test_reading_a_stream_again_counts_and_gets_one_line(job, monkeypatch, caplog, is_stream, restart_s, is_named):
    def run(script):
        batches = endless(DataLoader(Stream(Rows()) if is_stream else Rows(), 2))
        for _ in rdzv.batches(script.state, range(BATCHES)):
            script.learn(next(batches))

    risk = TrainingRisk(Counters(at=0), workers=1, nodes=1)
    send = launcher_link.send

    def pass_on(message):
        if isinstance(message, messages.Snapshots):
            risk.note(messages.decode(messages.encode(message)), Counters(at=0))
        send(message)

    ten_seconds_a_fetch = SimpleNamespace(monotonic=iter(range(0, 10**6, 10)).__next__)
    monkeypatch.setattr(resumable_iterable, "time", ten_seconds_a_fetch)
    monkeypatch.setattr(reading_time, "restart_s", lambda: restart_s)
    monkeypatch.setattr(launcher_link, "send", pass_on)
    job.resume(run, ("backward", 6))
    assert ["reads `batches` again" in line and "state_dict()" in line for line in lines(caplog)] == [True] * is_named
    assert (risk.risk(Counters(at=0)).worker.ms >= 40_000) == is_stream


def test_the_work_of_a_helper_counts_although_no_step_waits_for_it():
    reading = reading_time.ReadingTime()
    reading.poll([threading.get_native_id()])
    until = time.thread_time() + 0.06
    while time.thread_time() < until:
        pass
    reading.poll([threading.get_native_id()])
    reading.poll([])
    assert reading.seconds >= 0.02
