"""A daemon that a launcher hosts. It serves until the other nodes can do without it."""

from __future__ import annotations

import asyncio
import os

from rendezvousd.common.model import WorkerGroupPhase
from rendezvousd.core.errors import NotLeader
from rendezvousd.core.job import Job
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.rpc.join import RendezvousStreams

FIRST_LOOK_S, LOOK_S = 0.002, 0.05  # the stream of a launcher that is alone ends at once


async def starts(fd: int) -> bool:
    """Return whether the daemon has to serve, after the first byte from the pipe at `fd`, or its end."""
    return bool(await _read(fd))


async def no_longer_needed(fd: int, leader_gate: LeaderGate, streams: RendezvousStreams) -> None:
    """Return after the pipe at `fd` was closed, and each node has left or trains in a round without the host. Return
    after one lease at most.

    Rule "Host goes last": A hosted daemon ends when each node has left or trains in a round without the host, or after
    one lease.
    Why: The other nodes need the outcome, or the next round.
    Checked in tests/daemon/e2e/test_hosting.py.
    """
    while await _read(fd):
        pass
    loop = asyncio.get_running_loop()
    until, look_s = None, FIRST_LOOK_S
    while len(streams) > 0:
        try:
            engine = leader_gate.engine
        except NotLeader:
            return
        lease_s = max((engine.pace(run_id).lease_s for run_id in engine.job_entries), default=0.0)
        until = loop.time() + lease_s if until is None else until
        if _all_train(engine) or loop.time() >= until:
            return
        await asyncio.sleep(look_s)
        look_s = min(2 * look_s, LOOK_S)


def end_log() -> None:
    """End the log, by which the launcher knows that its daemon has finished. It need not wait for Python's exit."""
    with open(os.devnull, "wb") as null:
        os.dup2(null.fileno(), 2)


def bootstrap_store(leader_gate: LeaderGate, run_id: str) -> tuple[str, int] | None:
    """Return the address and port of the store of the running round. None: no round runs."""
    try:
        job_entry = leader_gate.engine.job_entries.get(run_id)
    except NotLeader:
        return None
    round_ = None if job_entry is None else job_entry.job.running
    return None if round_ is None else (round_.master.address, round_.master.port)


async def _read(fd: int) -> bytes:
    """Return the next byte from a pipe, or nothing at its end."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(fd, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(fd)
    return os.read(fd, 1)


def _all_train(engine: Engine) -> bool:
    return all(_trains(job_entry.job) for job_entry in engine.job_entries.values())


def _trains(job: Job) -> bool:
    """Return whether all members of the running round have started their workers."""
    if job.running is None:
        return False
    phases = (node.worker_group for uid in job.running.index if (node := job.nodes.get(uid)) is not None)
    return all(
        group is not None
        and group.round_uid == job.running.uid
        and group.phase in (WorkerGroupPhase.RUNNING, WorkerGroupPhase.SUCCEEDED)
        for group in phases
    )
