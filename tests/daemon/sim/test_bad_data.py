"""An error of the script that comes at one step on two hosts blames neither (Bad data)."""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from rendezvousd.app import job_notices
from rendezvousd.core.failures import recurring
from rendezvousd.core.failures.state import JobFailures
from rendezvousd.core.persistence.findings import findings_of, with_findings
from rendezvousd.engine.history import History
from tests.daemon.sim.outage_job import OutageJob

TRACEBACK = 'Traceback (most recent call last):\n  File "t.py", line 9\n'
CORRUPT = f"{TRACEBACK}OSError: part 25 of the corpus ends too early"


def last_rank_fails(error, step_of_round):
    def fault(round_):
        round_.culprit = job.job.running.seats[-1].name
        return error if round_.step >= step_of_round(job.job.running.number) else None

    job = OutageJob("ab", (1, 2), restarts=3, steps=10**6, rescue=False, on_event="true", bad_hosts_file="bad")
    job.run(fault)
    return job


def blames(job):
    return [alert.text for alert in job.job.diagnosis.alerts if "may be bad" in alert.text]


@pytest.mark.parametrize("step", [24, 1024])
def test_bad_data_is_named_with_its_step_its_rounds_and_its_hosts(step):
    job = last_rank_fails(CORRUPT, lambda _: step)
    text = job.job.ending.cause.text
    assert f"the same error has come at step {step + 1} in rounds 1, 2, 3 and " in text
    assert "on b, a, so no host is the cause: OSError: part 25" in text
    assert ("went to waiting for an outage" in text) == (step == 1024)
    assert (job.job.failures.hosts.cases, len(job.job.round.seats), len(blames(job)) <= 1) == ((), 2, True)
    stored = replace(job.job, failures=JobFailures())
    assert recurring.describe(with_findings(stored, findings_of(job.job)).failures.streak).endswith("ends too early")


@pytest.mark.parametrize(
    ("error", "step_of_round"),
    [
        (f"{TRACEBACK}RuntimeError: CUDA error: an illegal memory access", lambda _: 24),
        (f"{TRACEBACK}ConnectionResetError: by peer", lambda _: 24),
        (CORRUPT, lambda number: 24 + 7 * number),
        (CORRUPT, lambda _: 0),
    ],
)
def test_errors_of_a_gpu_or_the_network_and_at_other_steps_still_count(error, step_of_round):
    job = last_rank_fails(error, step_of_round)
    assert "the same error" not in job.job.ending.cause.text
    assert job.job.failures.hosts.faults


@pytest.mark.parametrize(
    ("next_round", "at_once", "later"),
    [("fails", [], []), ("trains", [], ["bad-node"]), ("loses a node", ["bad-node", "lost-host"], [])],
)
def test_the_daemon_holds_its_message_about_a_suspect_that_bad_data_may_clear(monkeypatch, next_round, at_once, later):
    monkeypatch.setattr(job_notices, "HOLD_S", 0)
    job = OutageJob("abc", (1, 3), restarts=9, steps=10**6, rescue=False)
    history, sent, last = History(), [], None
    engine = SimpleNamespace(history=history, on_change=[], on_forget=[], job_entries={}, now=lambda: job.now)
    job_notices.JobNotices(engine, lambda _, event: sent.append(event.alert or event.kind))

    def follow():
        nonlocal last
        engine.job_entries["run"] = SimpleNamespace(job=job.job)
        history.record(last, job.job, [])
        last = job.job
        engine.on_change[0](job.job)

    def fail_at_the_step(name):
        job.saved = job.furthest = 0  # the script has no checkpoint
        job.fail(name, CORRUPT, 24)
        follow()

    async def scene():
        while not job.job or not job.job.failures.hosts.cases:
            fail_at_the_step("c")
        if next_round == "fails":
            fail_at_the_step("b")
        elif next_round == "loses a node":
            job.lose("a")
            follow()
        assert sent == at_once
        await asyncio.sleep(0.01)
        assert sent == at_once + later

    asyncio.run(scene())
