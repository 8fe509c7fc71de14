"""The delivery of a rescue to a node with its own disk."""

import errno
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from rdzv.api import worker
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker.drivers.script_checkpoint import outbox


def test_an_index_that_cannot_be_read_is_not_replaced_by_an_empty_one(tmp_path, monkeypatch):
    monkeypatch.setenv(worker.JOB_UID, "job")
    monkeypatch.setenv(worker.ROUND_UID, "round")
    folder = Folder(tmp_path / ".rescue/training")
    folder.write(foreign=[1, 2])
    before = folder.file(".json").read_bytes()
    monkeypatch.setattr(outbox.dist, "get_rank", lambda: 0)
    monkeypatch.setattr(Folder, "load", Mock(side_effect=OSError(errno.EIO, "no reply")))
    rescue = {"training": str(folder.stem), "destination": str(tmp_path / "state.pt"), "facts": {}, "generation": 1}
    with pytest.raises(OSError, match="no reply"):
        outbox._Delivery._publish(Mock(_noting_errors=nullcontext), rescue, sender=1, group=None)
    assert folder.file(".json").read_bytes() == before
