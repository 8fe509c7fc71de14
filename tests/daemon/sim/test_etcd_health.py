"""How often trouble with etcd is logged."""

from __future__ import annotations

import asyncio

import pytest

from rendezvousd.backends.etcd_errors import EtcdError, EtcdTrouble, EtcdUnknown
from rendezvousd.backends.etcd_health import EtcdHealth
from tests.support.simloop import simulate


def test_lasting_trouble_is_logged_every_minute(caplog: pytest.LogCaptureFixture) -> None:
    failure = EtcdUnknown(EtcdTrouble.UNREACHABLE, "connection refused")

    async def statuses() -> dict[str, EtcdError]:
        return {"etcd-1": failure}

    async def story() -> None:
        health = EtcdHealth(statuses)
        for _ in range(150):
            health.failed("etcd-1", "/Range", failure)
            await asyncio.sleep(1)
        await health.close()

    simulate(story())
    first, *later = [record.getMessage() for record in caplog.records]
    assert first == "etcd cannot be reached: etcd-1: connection refused"
    assert [text.partition(" (")[2].partition(")")[0] for text in later] == ["for 60 s", "for 120 s"]
