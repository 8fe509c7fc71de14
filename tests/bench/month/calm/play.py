"""Plays one job's calm month in a sandbox, and completes its record. It prints a line when the job trains.

python -m tests.bench.month.calm.play FOLDER
"""

import asyncio
import contextlib
import math
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil

from rendezvousd.common import aio
from tests.bench.harness import BenchFailed
from tests.bench.month.calm.events import Event, Kind, Target
from tests.bench.month.calm.job import FAST, MANAGEMENT, NODES, Job, connect, disconnect
from tests.bench.month.calm.record import FILE_NAME, Record
from tests.bench.month.cluster import Host, Journal, until
from tests.bench.month.record import read
from tests.chaos import sandbox

BOUND_S = 400.0  # for the start, for each event, and for the end
CALM_STEPS = 15  # after each event. A launcher may stop its workers only when it has reconnected
IDLE_S = 5.0
IDLE_SHARE = 0.03  # of a core
_CUT_LINKS = {Kind.MANAGEMENT_CUT: (MANAGEMENT,), Kind.CUT: (MANAGEMENT, FAST), Kind.FREEZE: (MANAGEMENT, FAST)}
_ORDERS = {Kind.SLOW_SAVE: "save", Kind.SLOW_LOADER: "load"}


async def _targets(job: Job, event: Event, number: int) -> list[Host]:
    """Return the hosts of the event with this number. The members take turns."""
    leader = await until(job.leader)
    others = [host for host in await until(job.members) if host is not leader]
    in_turn = [others[(number + offset) % len(others)] for offset in range(NODES // 2)]
    return {Target.ONE: in_turn[:1], Target.HALF: in_turn, Target.HEAD: [leader], Target.ALL: job.hosts}[event.target]


def _send(number: signal.Signals, processes: list[psutil.Process]) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


@contextlib.contextmanager
def _disturbed(host: Host, kind: Kind) -> Iterator[None]:
    processes = []
    if kind in (Kind.FREEZE, Kind.SUSPENSION):
        processes = host.processes()
    elif kind is Kind.STARVED_LAUNCHER:
        processes = host.processes()[:1]
    _send(signal.SIGSTOP, processes)
    for switch in _CUT_LINKS.get(kind, ()):
        disconnect(host, switch)
    yield
    for switch in _CUT_LINKS.get(kind, ()):
        connect(host, switch)
    _send(signal.SIGCONT, processes)


async def _until_idle(host: Host) -> None:
    """Return when a new launcher has done its imports."""
    before_s = -math.inf
    while (used_s := _cpu_s(host)) > before_s + IDLE_SHARE * IDLE_S:
        before_s = used_s
        await asyncio.sleep(IDLE_S)


def _cpu_s(host: Host) -> float:
    used_s = 0.0
    for process in host.processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            used_s += process.cpu_times().user
    return used_s


async def _cause(job: Job, event: Event, hosts: list[Host]) -> None:
    first = hosts[0]
    if event.kind in _ORDERS:
        (first.disk / _ORDERS[event.kind]).symlink_to(str(event.seconds))  # a file could be read while it is empty
    elif event.kind is Kind.KILLED_WORKER:
        _, worker = first.worker()
        worker.kill()
    elif event.kind is Kind.KILLED_LAUNCHER:
        job.hosts.remove(first)
        first.processes()[0].kill()
        await job.journal.new_steps(2)
        await job.launch(first)  # the next spare
        job.hosts.append(first)
        await _until_idle(first)
    elif event.kind is Kind.POWER_LOSS:
        job.hosts.remove(first)
        disconnect(first, MANAGEMENT)
        disconnect(first, FAST)
        await first.stop()
    else:
        with contextlib.ExitStack() as stack:
            for host in hosts:
                stack.enter_context(_disturbed(host, event.kind))
            await asyncio.sleep(event.seconds)
        if event.kind is Kind.MANAGEMENT_CUT:
            # The steps do not show TCP's back-off on this link. The next cut would extend it beyond torchrun's timeout.
            await asyncio.sleep(event.seconds)


async def _meet_events(job: Job, record: Record) -> None:
    """Start the job, cause its events, and let it end. Raises TimeoutError."""
    journal = job.journal
    async with aio.timeout(BOUND_S):
        await job.start()
        print("the job trains", flush=True)
        await journal.new_steps(CALM_STEPS)
    record.marks.append(journal.now())
    psutil.cpu_percent()
    for number, event in enumerate(record.events):
        async with aio.timeout(BOUND_S):
            hosts = await _targets(job, event, number)
            await journal.new_steps(1)  # so that all sides meet the event in the same part of a step
            journal.add("month", f"{event}: {', '.join(host.name for host in hosts)}")
            await _cause(job, event, hosts)
            await journal.new_steps(CALM_STEPS)
        record.marks.append(journal.now())
    record.idle_share = 1 - psutil.cpu_percent() / 100
    (job.folder / "shared/end").touch()
    await aio.wait_for(job.end(), BOUND_S)


async def _play(folder: Path, journal: Journal) -> None:
    job = Job(folder, journal)
    try:
        await asyncio.gather(_meet_events(job, journal.record), job.end())
    except TimeoutError:
        raise BenchFailed(f"the job is stuck after step {journal.reached}") from None
    finally:
        await asyncio.gather(*(host.stop() for host in (job.head, *job.hosts)))


def main(folder: Path) -> None:
    sandbox.enter(die_with_parent=True)
    record = read(folder / FILE_NAME, Record)
    with (folder / "consoles.log").open("w") as file:
        try:
            asyncio.run(_play(folder, Journal(record, file)))
            record.error = ""
        except BenchFailed as error:
            record.error = str(error)
        finally:
            record.save(folder)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
