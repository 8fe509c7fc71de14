"""The launcher reports the progress of a TrainJob to Kubeflow Trainer, and no fault there has an effect on the job."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import jsonschema
import pytest
from msgspec.structs import replace

from rdzv.node.agent.model import WorkerGroup
from rdzv.node.launcher import train_job
from rdzv.node.launcher.train_job import CA_FILE, TOKEN_FILE, URL, StepRate, TrainJobReporter, status_of
from rendezvousd.common.model import Progress
from tests.support.examples import ASSIGNED
from tests.support.paths import ROOT
from tests.support.train_job_server import TrainJobServer, train_job_server

FIRST = WorkerGroup(assignment=replace(ASSIGNED, first_rank=0))
PATIENCE_S = 60.0  # for a busy machine
HALF = Progress(workers=2, step=50, idle_s=0.0, step_s=0.1, facts={"total": "100", "loss": "0.25"})


@pytest.fixture
def server(tmp_path: Path) -> Iterator[TrainJobServer]:
    with train_job_server(tmp_path) as server:
        yield server


def test_the_status_is_sent_with_the_token_of_the_moment(
    server: TrainJobServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    for limit in ("SEND_S", "LAST_S"):
        monkeypatch.setattr(train_job, limit, PATIENCE_S)
    warnings: list[str] = []

    async def run() -> None:
        reporter = TrainJobReporter(server.environment, warnings.append)
        await reporter.report(FIRST, HALF)
        server.token_file.write_text("second")
        await reporter.report_success(replace(FIRST, step=100))

    asyncio.run(run())
    assert [token for token, _ in server.received] == ["Bearer first", "Bearer second"]
    half, full = (status for _, status in server.received)
    assert half["progressPercentage"] == 50
    assert half["metrics"] == [{"name": "step", "value": "50"}, {"name": "loss", "value": "0.25"}]
    assert (full["progressPercentage"], full["estimatedRemainingSeconds"]) == (100, 0)
    assert full["metrics"][0] == {"name": "step", "value": "100"}
    assert warnings == []


def test_trainer_accepts_any_status() -> None:
    job = json.loads((ROOT / "tests/support/schemas/trainer.json").read_text())["kinds"][
        "trainer.kubeflow.org/v1alpha1 TrainJob"
    ]
    schema = job["properties"]["status"]["properties"]["trainerStatus"]
    huge = replace(
        HALF, step=1000, facts={"total": "7", "empty": "", **{f"{n}{'x' * 99}": "v" * 99 for n in range(999)}}
    )
    for progress in (HALF, huge, replace(HALF, step=-5)):
        jsonschema.Draft7Validator(schema).validate(status_of(progress, 12.3))


@pytest.mark.parametrize(
    ("group", "progress"),
    [
        (WorkerGroup(assignment=replace(ASSIGNED, first_rank=4)), HALF),  # another node reports
        (FIRST, replace(HALF, facts={"loss": "1"})),  # the number of steps is unknown
    ],
)
def test_other_nodes_and_scripts_without_a_total_send_nothing(
    server: TrainJobServer, group: WorkerGroup, progress: Progress
) -> None:
    async def run() -> None:
        reporter = TrainJobReporter(server.environment, pytest.fail)
        await reporter.report(group, progress)
        await reporter.report_success(group)

    asyncio.run(run())
    assert server.received == []


def silent(server: TrainJobServer) -> None:
    server.may_reply.clear()


def refuses(server: TrainJobServer) -> None:
    server.reply = 403


def changed(**variables: str) -> Callable[[TrainJobServer], None]:
    return lambda server: server.environment.update(variables)


@pytest.mark.parametrize(
    ("fault", "words"),
    [
        (silent, "no answer in time"),
        (refuses, "403 Forbidden"),
        (changed(**{TOKEN_FILE: "/nowhere/token"}), "No such file or directory: /nowhere/token"),
        (changed(**{CA_FILE: ""}), "certificate verify failed"),
        (changed(**{URL: "http://localhost/status"}), "begins with https://"),
        (changed(**{URL: "https://localhost:x/status"}), "x"),
    ],
)
def test_a_fault_is_printed_once(
    server: TrainJobServer, monkeypatch: pytest.MonkeyPatch, fault: Callable[[TrainJobServer], None], words: str
) -> None:
    for limit in ("SEND_S", "LAST_S"):
        monkeypatch.setattr(train_job, limit, 0.2 if fault is silent else PATIENCE_S)
    fault(server)
    warnings: list[str] = []

    async def run() -> None:
        reporter = TrainJobReporter(server.environment, warnings.append)
        await reporter.report(FIRST, HALF)
        await reporter.report_success(FIRST)

    asyncio.run(run())
    (only,) = warnings
    assert words in only


def test_the_remaining_time_follows_the_pace_of_the_round() -> None:
    def at(step: int) -> Any:
        return replace(HALF, step=step)

    pace = StepRate()
    assert pace.remaining_s("round 1", at(10), 0.0) is None
    assert pace.remaining_s("round 1", at(30), 40.0) == 140.0  # 2 s for each of 70 steps
    assert pace.remaining_s("round 2", at(20), 50.0) is None, "the steps of another round may take longer"
