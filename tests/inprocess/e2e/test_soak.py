"""Many faults in one job that recovers inside its processes.

KILLS=500 causes this number of faults, and SEED=7 repeats their order. `pytest -s` shows the rates.
"""

from __future__ import annotations

import os
import random
import signal
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

import pytest

from tests.support.e2e.harness import JobHarness, LauncherProcess
from tests.support.e2e.inprocess_jobs import (
    IN_PROCESS,
    KEEP,
    SHARDED,
    SURVIVOR,
    ZYGOTE,
    block,
    compare_with_undisturbed,
    last_round,
    needs_fsdp2,
    needs_reconfigure,
    pids,
    read,
    stuck,
)

KILLS = int(os.environ.get("KILLS", "60"))
DAEMON = "--short-rounds-max=1000000"
OPTIONS = (*IN_PROCESS, *ZYGOTE, "--inprocess-timeout=3", "--no-progress-restarts=0")


class SoakedJob:
    """Two nodes with two workers each. One worker, the veteran, is never a victim.

    Each fault ends the round, and returns the pids that cannot survive it.
    """

    def __init__(self, jobs: JobHarness, script: Sequence[str], env: Mapping[str, str], dice: random.Random) -> None:
        self._jobs, self._dice = jobs, dice
        self._worker, self._env = (*script, "1000000", "0.01"), env
        jobs.daemon(DAEMON)
        first, self._second = self._launch(), self._launch()
        self.pids = pids(jobs, 4)
        self.veteran = min(self._pids_of(first))
        self.killed_at = 0.0

    def faults(self, count: int) -> list[Callable[[], set[int]]]:
        """Return faults of all kinds, in a random order. Half of them only kill a worker."""
        rare = [self.node, self.node_with_a_spare, self.daemon, self.stopped_peer, self.peer_in_another_collective]
        return self._dice.sample(([*rare, *[self.worker] * len(rare)] * count)[:count], count)

    def worker(self, *others: int) -> set[int]:
        victim = self.pids[self._victim(*others)]
        self.killed_at = time.time()
        os.kill(victim, signal.SIGKILL)
        return {victim}

    def node(self, spare: LauncherProcess | None = None) -> set[int]:
        lost = self._pids_of(self._second)
        self.killed_at = time.time()
        self._second.kill()
        self._second = spare or self._launch()
        return lost

    def node_with_a_spare(self) -> set[int]:
        """The spare has only just joined, so it may still import torch."""
        spare = self._launch()
        spare.prints("waiting: .* spare")
        return self.node(spare)

    def daemon(self) -> set[int]:
        """A worker dies while there is no daemon, and the next daemon knows nothing."""
        daemon = self._jobs.daemons[-1]
        daemon.process.kill()
        daemon.process.wait()
        lost = self.worker()
        self._jobs.daemon(DAEMON, listen=daemon.endpoint)
        return lost

    def stopped_peer(self) -> set[int]:
        peer = self._victim()
        os.kill(self.pids[peer], signal.SIGSTOP)
        return {self.pids[peer]} | self.worker(peer)

    def peer_in_another_collective(self) -> set[int]:
        peer = self._victim()
        block(self._jobs, peer, "another collective")
        return self.worker(peer)

    def _victim(self, *others: int) -> int:
        return self._dice.choice([rank for rank in range(4) if self.pids[rank] != self.veteran and rank not in others])

    def _pids_of(self, node: LauncherProcess) -> set[int]:
        return {it["pid"] for it in read(self._jobs, "rounds") if it["node"] == node.name} & set(self.pids.values())

    def _launch(self) -> LauncherProcess:
        name = f"node{len(self._jobs.launchers)}"
        return self._jobs.launch(
            name, "2", nproc=2, restarts=10_000, options=OPTIONS, worker=self._worker, env=self._env
        )


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("script", "env"),
    [
        pytest.param(SURVIVOR, {}, id="ddp"),
        pytest.param(SURVIVOR, KEEP, marks=needs_reconfigure, id="kept"),
        # Two faults can take all replicas of a shard.
        pytest.param(SHARDED, {"CHECKPOINTS": "10"}, marks=needs_fsdp2, id="sharded"),
    ],
)
def test_survivors_live_through_many_faults(jobs: JobHarness, script: Sequence[str], env: Mapping[str, str]) -> None:
    seed = int(os.environ.get("SEED", time.time()))
    print(f"SEED={seed}")
    dice = random.Random(seed)
    job = SoakedJob(jobs, script, env, dice)
    waits: dict[str, list[float]] = defaultdict(list)
    replaced = 0
    for fault in job.faults(KILLS):
        number = last_round(jobs)
        survivors = set(job.pids.values()) - fault()
        job.pids = pids(jobs, 4, after=number)
        formed_at = min(it["at"] for it in read(jobs, "rounds") if it["round"] > number)
        waits[fault.__name__].append(formed_at - job.killed_at)
        replaced += len(survivors - set(job.pids.values()))
        assert replaced <= len(stuck(jobs)), f"a healthy worker of round {number} was replaced ({fault.__name__})"
        time.sleep(dice.random() * 0.2)  # the next fault comes at any moment of a step
    for node in jobs.launchers:
        node.kill()
    print(f"{KILLS} faults; survivors that were replaced: {replaced}; survivors a step apart: {apart(jobs)} times")
    for name, times in sorted(waits.items()):
        print(f"{len(times)} x {name}: next round after {statistics.median(times):.3f} s, at most {max(times):.3f} s")
    assert replaced <= 1 + KILLS // 20, "gloo loses a wake-up only once in some hundred faults"
    check_uses(uses(jobs, job.veteran))
    compare_with_undisturbed(jobs, 4, script)


def uses(jobs: JobHarness, pid: int) -> list[tuple[int, int, int]]:
    """Return what a process has used at the beginning of each round."""
    mine = [it for it in read(jobs, "rounds") if it["pid"] == pid]
    return [(it["threads"], it["descriptors"], it["pages"] >> 8) for it in mine]


def check_uses(used: list[tuple[int, int, int]]) -> None:
    """Compare the first half of the rounds with the second. A leak in each round would double its values."""
    half = len(used) // 2
    early, late = ([max(it[kind] for it in part) for kind in range(3)] for part in (used[:half], used[half:]))
    print(f"greatest numbers of threads, descriptors and MiB in {len(used)} rounds: {early}, then {late}")
    assert late[0] < 1.5 * early[0]
    assert late[1] < 1.5 * early[1]
    assert late[2] < early[2] + 20


def apart(jobs: JobHarness) -> int:
    """Return after how many rounds the survivors did not have the same step."""
    reached: dict[int, dict[int, int]] = {}  # by round and pid
    for it in read(jobs, "steps"):
        reached.setdefault(it["round"], {})[it["pid"]] = it["step"]
    survivors = {(it["round"] - 1, it["pid"]) for it in read(jobs, "rounds") if it["rank"] not in it["newcomers"]}
    return sum(
        len({step for pid, step in at.items() if (number, pid) in survivors}) > 1 for number, at in reached.items()
    )
