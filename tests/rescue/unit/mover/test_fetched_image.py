"""At another size, a rank fetches only the tensors that it reads."""

import json
import os
from dataclasses import replace

import pytest
import torch

from rdzv.rescue.storage.core.choice import Offered
from rdzv.rescue.worker.stores.slots import image, remote
from tests.rescue.unit.mover.movers import label_of


def test_a_tensor_comes_when_it_is_read_and_a_lost_source_is_no_fault_of_the_snapshot(pair, monkeypatch):
    holder, reader = pair
    tensors = {(name, ""): torch.full((600_000,), 1.0 + at) for at, name in enumerate("abcd")}
    table, table_at = image.table_of(tensors)
    text = json.dumps(table).encode()
    slot = holder.slots[0]
    for entry, tensor in zip(table, tensors.values(), strict=True):
        os.pwrite(slot.fd, tensor.numpy(), entry.at)
    end = table_at + os.pwrite(slot.fd, text + b"x", table_at)
    slot.commit(label := replace(label_of(1), table_at=table_at, small_at=end - 1, end=end))
    monkeypatch.setattr(remote, "call", reader.call)
    fetched = remote.FetchedImage(Offered(label, holder.peer), is_whole=False)
    assert torch.equal(fetched.tensor(("c", "")), tensors["c", ""])
    assert not fetched.outline(("a", "")).any()
    slot.erase()
    with pytest.raises(ConnectionError, match="no longer has the shard"):
        fetched.tensor(("a", ""))
