"""The bootstrap store of a round, as workers use it."""

from __future__ import annotations

import threading
from datetime import timedelta

import pytest
import torch.distributed as dist

from rdzv.inprocess.round_store import RoundStore

COLLECTIVE = timedelta(seconds=0.05)


def test_survivors_wait_for_a_new_worker_longer_than_in_a_collective(monkeypatch: pytest.MonkeyPatch) -> None:
    host = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    environment = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(host.port), "WORLD_SIZE": "2"}
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    store = RoundStore(lambda: None)
    threading.Timer(10 * COLLECTIVE.total_seconds(), host.set, ("rounds/address", "")).start()
    with store.for_new_workers():
        store.wait(["address"], COLLECTIVE)
    with pytest.raises(dist.DistStoreError):
        store.wait(["other"], COLLECTIVE)
