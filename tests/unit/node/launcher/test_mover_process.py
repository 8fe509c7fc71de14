"""A launcher keeps a real mover running, and does without one that cannot start."""

import asyncio
from types import SimpleNamespace

import psutil
import pytest

from rdzv.mover.settings import Settings
from rdzv.node.launcher.rescue import mover_process
from rdzv.node.processes.supervisor import Supervisor
from rdzv.rescue.stores.slots.mover_calls import Enter, NoMover, Ping, Survey
from rendezvousd.common.partners import Partners, Peer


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
