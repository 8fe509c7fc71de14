"""Sample the node's free memory, and the sizes of its processes once that shrinks.

rdzv.node.agent.diagnosis.leaks decides.
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial

from rdzv.bare import proc_tree
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import facts
from rdzv.node.agent.diagnosis import leaks
from rdzv.node.agent.state import Agent
from rdzv.node.launcher.watch.pages import Pages
from rendezvousd.common import memory
from rendezvousd.common.alert_kinds import MEMORY_GROWTH
from rendezvousd.common.text_files import read_kernel_file


async def watch_leaks(
    agent: Callable[[], Agent], pages: Pages, pids: Callable[[], Mapping[int, int]], apply: Callable[[facts.Fact], None]
) -> None:
    """Return when the job has had its alert."""
    samples = deque[int](maxlen=leaks.SAMPLES_KEPT)
    sampled = "", False  # the round, and whether it had steps
    while not any(alert.kind == MEMORY_GROWTH for alert in agent().diagnosis.alerts_printed):
        await asyncio.sleep(leaks.SAMPLE_S)
        group = agent().worker_group
        if group is None or group.terminated or (free := memory.free_bytes()) is None:
            continue
        has_steps = pages.step() is not None
        if sampled != (group.round_uid, has_steps):
            sampled = group.round_uid, has_steps
            samples.clear()
        samples.append(free)
        if (trend := leaks.trend_of(list(samples), has_steps=has_steps)) is None:
            continue
        samples.clear()
        read = partial(sizes_of, {group.assignment.first_rank + rank: pid for rank, pid in pids().items() if pid})
        before = await run_blocking(read, within_s=None)
        await asyncio.sleep(trend.part_s)
        after = await run_blocking(read, within_s=None)
        if text := leaks.alert(trend, before, after, agent().config.node_name, memory.limit_bytes()):
            apply(facts.Alerted(MEMORY_GROWTH, text))


def sizes_of(workers: Mapping[int, int]) -> dict[leaks.RankProcess, int]:
    """Return the bytes of these workers, which are pids by rank, and of their descendants. Blocks."""
    return {
        leaks.RankProcess(rank, pid, is_worker=pid == worker): _size_of(pid)
        for rank, worker in workers.items()
        for pid in (worker, *proc_tree.descendants(worker))
    }


def _size_of(pid: int) -> int:
    """A loader that copies its parent's pages grows only in its proportional size, which old kernels do not show."""
    sizes = re.findall(r"^Pss_(?:Anon|Shmem):\s+(\d+)", read_kernel_file(f"/proc/{pid}/smaps_rollup"), re.MULTILINE)
    sizes = sizes or proc_tree.status(pid).get("VmRSS", "").split()[:1]
    return 1024 * sum(map(int, sizes))
