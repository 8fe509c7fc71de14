"""--event-log: what is written, and what happens if that is impossible."""

from __future__ import annotations

import asyncio
import json
import logging
import os
from pathlib import Path
from typing import Any

import pytest

from rendezvousd.app import event_log
from rendezvousd.app.event_log import EventLog, logging_events
from rendezvousd.common.model import JobUid
from rendezvousd.config.load import ConfigError
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.status.history import JobEvent, JobEventKind
from rendezvousd.engine.history import Recorded
from rendezvousd.engine.leader_gate import LeaderGate
from tests.support.e2e.harness import until

pytestmark = pytest.mark.smoke


def recorded(seq: int) -> Recorded:
    event = JobEvent(kind=JobEventKind.ROUND_BROKE, text="round 1 broke", round=1, cause=CauseKind.NODE_LOST, node="a")
    return Recorded("job", JobUid("uid"), seq, 1e9, event)


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(event_log, "RETRY_S", 0.01)
    return tmp_path / "events.json"


def test_each_event_is_a_line_and_a_moved_file_is_created_again(path: Path) -> None:
    log = EventLog(path)
    log.record(recorded(1))
    until(lambda: len(lines(path)) == 1, "the event is written")
    assert lines(path)[0] == {
        "version": 1,
        "job": "job",
        "job_uid": "uid",
        "seq": 1,
        "unix_s": 1e9,
        "kind": "round-broke",
        "text": "round 1 broke",
        "round": 1,
        "node": "a",
        "by": "",
        "cause": "node-lost",
        "restarts_used": 0,
    }
    path.rename(path.with_suffix(".1"))
    log.record(recorded(2))
    log.close()
    assert [it["seq"] for it in lines(path)] == [2]


def test_a_full_disk_delays_events_and_then_drops_them(
    path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(event_log, "WAITING_MAX", 3)
    full, write = [True], os.write

    def write_if_room(file: int, data: bytes) -> int:
        if full[0]:
            raise OSError(28, "No space left on device")
        return write(file, data[:7])  # the rest follows with the next call

    monkeypatch.setattr(os, "write", write_if_room)
    log = EventLog(path)
    with caplog.at_level(logging.WARNING):
        log.record(recorded(1))
        until(lambda: "No space left" in caplog.text, "the first event does not fit")
        for seq in range(2, 10):
            log.record(recorded(seq))
        full[0] = False
        until(lambda: "5 events are missing" in caplog.text, "the others are written")
    log.close()
    assert [it["seq"] for it in lines(path)] == [1, 2, 3, 4]
    assert len(caplog.records) == 3


def test_a_file_that_cannot_be_created_is_a_usage_error(tmp_path: Path) -> None:
    async def start() -> None:
        async with logging_events(str(tmp_path / "missing" / "file"), LeaderGate()):
            raise AssertionError("it began")

    with pytest.raises(ConfigError, match=r"--event-log=.*: cannot write there: No such file or directory"):
        asyncio.run(start())
