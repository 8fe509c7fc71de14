"""Each option of the daemon at both ends of its range: a job runs, or the daemon refuses the combination when it
starts."""

from __future__ import annotations

import asyncio
import functools

import pytest

from rendezvousd.backends.memory import MemoryBackend
from rendezvousd.common.model import JobUid, JobWatermark, OnDaemonLoss, RoundUid, WorkerGroupPhase
from rendezvousd.config.load import OPTIONS, ConfigError, load
from rendezvousd.core.events import CloseRequested, RestartRequested
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import NodeUid, WorkerGroupStatus
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.engine.actor import Engine
from rendezvousd.rpc.render import Renderer
from rendezvousd.rpc.spec import read_spec
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.daemon.sim.engine_sim import SimNode, beating
from tests.support.simloop import simulate
from tests.support.slow import slow

NUMBERS = [option for option in OPTIONS if option.number and option.part in ("timing", "limits")]
ENDS = ("0", "0.05", "1", "2", "16", "256", "65536", "524288", "4294967", "2147483647", "1048576")


@functools.cache
def end_of(name: str, end: str) -> str:
    """Return the "least" or the "greatest" of these numbers that the option accepts."""
    return next(text for text in sorted(ENDS, key=float, reverse=end == "greatest") if is_in_range(name, text))


def is_in_range(name: str, text: str) -> bool:
    try:
        load([f"--{name}={text}"], {})
    except ConfigError as error:
        return not str(error).startswith(f"--{name}={text}: expected")
    return True


@pytest.mark.parametrize("stops", [slow(False), True], ids=["continue", "stop"])
@pytest.mark.parametrize("end", ["least", "greatest"])
@pytest.mark.parametrize("name", [option.name for option in NUMBERS])
def test_a_job_runs_or_the_option_is_refused_by_name(name: str, end: str, stops: bool) -> None:
    try:
        config = load([f"--{name}={end_of(name, end)}"], {})
    except ConfigError as error:
        if name not in str(error):
            raise
        return

    async def story() -> None:
        engine = Engine(MemoryBackend(), config.timing, config.limits)
        life = asyncio.create_task(engine.run())
        renderer = Renderer(engine)
        loss = pb.ON_DAEMON_LOSS_STOP if stops else pb.ON_DAEMON_LOSS_CONTINUE
        wish = pb.Spec(min_nodes=1, max_nodes=1, slots=1, max_restarts=1, on_daemon_loss=loss)
        spec: JobSpec = read_spec(wish, engine.timing, engine.limits).job
        assert (spec.on_daemon_loss is OnDaemonLoss.STOP) == stops
        node = SimNode(engine, "a", spec=spec)

        async def play(seconds: float) -> None:
            for _ in range(int(seconds)):
                if "job" in engine.job_entries:
                    node.watermark = node.job().watermark
                    pb.DesiredState.FromString(renderer.desired_state("job", NodeUid("a"), bytes(8)))
                round_ = node.job().running if "job" in engine.job_entries else None
                if round_ is None:
                    node.worker_group = None
                    node.offers(after=node.watermark.round_uid)
                else:
                    node.offer = None
                    node.worker_group = WorkerGroupStatus(
                        round_uid=round_.uid, round=round_.number, phase=WorkerGroupPhase.RUNNING, alive=1
                    )
                    node.report()
                await beating([node], 1)
            assert not life.done()
            assert not engine.unserved
            assert not any(job_entry.trouble for job_entry in engine.job_entries.values())

        await play(60)
        if "job" in engine.job_entries:  # a lease of the least length expires at once
            await engine.apply("job", RestartRequested(by="op", reason=""))
            await play(60)
            await engine.apply("job", CloseRequested(by="op", reason=""))
            node.outcome_seen = node.job().uid
            await play(3)
        await asyncio.sleep(1)
        assert not life.done()
        assert not engine.unserved
        life.cancel()

    simulate(story())


def test_options_that_only_this_daemon_rejects_are_refused_for_new_jobs_only() -> None:
    async def story() -> None:
        engine = Engine(MemoryBackend(), Timing(), Limits())
        life = asyncio.create_task(engine.run())
        a, b, new, old = (
            SimNode(engine, name, run_id) for name, run_id in zip("abcd", ("x", "x", "y", "z"), strict=True)
        )
        b.unfit = new.unfit = old.unfit = "its lease is too short for this daemon"
        old.watermark = JobWatermark(job_uid=JobUid("elder"), round=7, round_uid=RoundUid("r"), group_size=2)
        for node in (a, b, new, old):
            node.offers(after=node.watermark.round_uid)
            await asyncio.sleep(1)
        assert new.refused == "its lease is too short for this daemon"
        assert set(engine.job_entries["x"].job.nodes) == {"a", "b"}, "it joins a job that runs here"
        assert set(engine.job_entries["z"].job.nodes) == {"d"}, (
            "and it continues its own job on a daemon that forgot it"
        )
        life.cancel()

    simulate(story())
