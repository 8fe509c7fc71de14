"""A launcher keeps a real mover running, and does without one that cannot start."""

import asyncio
import socket
from contextlib import contextmanager
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

import psutil
import pytest

from rdzv.node.processes.supervisor import Supervisor
from rdzv.rescue.node import mover_process
from rdzv.rescue.storage import mover_calls
from rdzv.rescue.storage.mover.settings import Settings
from rdzv.rescue.storage.mover_calls import Door, Enter, NoMover, Ping, Survey
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker.stores.slots import filing
from rendezvousd.common.memory_file import memory_file
from rendezvousd.common.partners import Partners, Peer
from tests.rescue.unit.mover.movers import label_of
from tests.support.in_thread import in_thread


@contextmanager
def slot_with(shard):
    with open(memory_file("test"), "rb") as memory:
        slot = Slot(memory.fileno())
        slot.allocate(shard.end)
        slot.commit(shard)
        yield slot


def run(test, monkeypatch):
    """Return the warnings."""
    monkeypatch.setattr(mover_process, "RESTART_S", 0)
    warnings = []

    async def main():
        supervisor = await Supervisor.start(lambda _: None)
        tasks = []
        group = SimpleNamespace(create_task=lambda call: tasks.append(asyncio.create_task(call)))
        mover = mover_process.MoverProcess(warnings.append)
        mover.start(group, supervisor, Settings(launcher="a"))
        try:
            await mover.started()
            await test(mover, psutil.Process(supervisor.spawner_pid))
        finally:
            tasks[0].cancel()
            await asyncio.wait(tasks)
            await supervisor.close()
            mover.close()

    asyncio.run(main())
    return warnings


def test_a_mover_has_no_torch_and_its_successor_learns_the_round(monkeypatch):
    async def test(mover, spawner):
        own = Peer(node_name="a", address="127.0.0.1", port=1)
        mover.enter(Enter(round=1, round_uid="one", workers=1, partners=Partners(key=b"key", own=own)))
        for _ in range(2):
            while not await mover.call(Survey()):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            (process,) = spawner.children()
            assert not any("libtorch" in mapped.path for mapped in process.memory_maps())
            process.kill()
            while process.is_running():  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    assert run(test, monkeypatch) == []


def test_a_mover_that_cannot_start_gets_one_line_and_no_call_waits(monkeypatch):
    async def test(mover, _):
        with pytest.raises(NoMover, match="has no mover"):
            await mover.call(Ping())

    monkeypatch.setattr(mover_process, "_PROGRAM", "import missing_package")
    (line,) = run(test, monkeypatch)
    assert "missing_package" in line


@pytest.mark.parametrize("can_start", [True, False])
def test_a_caller_writes_to_the_folder_itself_only_without_a_mover(monkeypatch, tmp_path, can_start):
    files = Files(str(tmp_path / "abc"))
    shard = replace(label_of(1), training=files.training)

    async def test(mover, _):
        door = mover.door and Door(mover.door, round_number=1)
        await in_thread(filing.write, door, files, slot, shard)

    if not can_start:
        monkeypatch.setattr(mover_process, "_PROGRAM", "import missing_package")
    with slot_with(shard) as slot, patch.object(files, "write", wraps=files.write) as own_write:
        run(test, monkeypatch)
    assert own_write.called != can_start
    files.verify(shard)


def test_a_mover_that_hangs_does_not_keep_a_shard_from_the_folder(monkeypatch, tmp_path):
    monkeypatch.setattr(mover_calls, "BEAT_S", 0.01)
    files = Files(str(tmp_path / "abc"))
    shard = replace(label_of(1), training=files.training)
    outside, inside = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with outside, inside, slot_with(shard) as slot:
        filing.write(Door(outside.fileno(), silent_beats=2), files, slot, shard)
    files.verify(shard)
