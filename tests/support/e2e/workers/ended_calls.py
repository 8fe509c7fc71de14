"""Measure what ends a call of torch.distributed that waits for a lost rank. Prints JSON.

python -m tests.support.e2e.workers.ended_calls [CALL...]

In each trial some processes make a process group with gloo, and all but one begin a call. When they wait, the other one
is killed, or stopped. A stopped process is like a host without power: its connections stay open, and nothing arrives.
"""

from __future__ import annotations

import ctypes
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from typing import Any

import torch
import torch._dynamo  # DDP and FSDP import it, which takes seconds
import torch.distributed as dist

from rdzv.api.links.rounds_link import AGAIN_S
from rdzv.inprocess.group import Groups
from rdzv.inprocess.round_store import RoundStore
from rdzv.inprocess.rounds import RoundBroken
from tests.support.e2e.workers.waiting_calls import CALLS, GROUPS, LOST, RANKS

FORK = get_context("fork")
LOSSES = {"killed": signal.SIGKILL, "stopped": signal.SIGSTOP}
WAYS = ("does not wait", "by itself", "closed", "replaced", "not supported")  # the worst ones last
RETURNS, BY_ITSELF, CLOSED, REPLACED, UNSUPPORTED = WAYS
BY_ITSELF_S, CLOSED_S = 5.0, 10.0  # how long a call may take to end in this way; the machine may be busy
LIMIT_S = 120.0  # for all that comes before the loss
TRIALS = 6  # at the same time; they mostly wait
ATTEMPTS = 4  # for a new group; chance decides which of two ranks connects to the other, and so which one waits
LOOKS, LOOK_S = 5, 0.02  # a rank that is asleep at this number of looks waits in its call
PR_SET_PDEATHSIG = 1


class UnsupportedError(Exception):
    """The call fails while all ranks live."""


class Rank:
    """One process of a trial."""

    def __init__(self, rank: int, call: str) -> None:
        self.link, theirs = FORK.Pipe()
        self.process = FORK.Process(target=take_part, args=(rank, call, theirs))
        self.process.start()
        theirs.close()

    def send_signal(self, number: int) -> None:
        assert self.process.pid
        os.kill(self.process.pid, number)

    def expect_no_error(self) -> None:
        """Wait until it has prepared the call, or returned from it."""
        if not self.link.poll(LIMIT_S):
            raise TimeoutError(f"no answer of a rank within {LIMIT_S:.0f} s")
        if error := self.link.recv():
            raise UnsupportedError(error)

    def waits(self) -> bool:
        """Return True when it waits in the call, or False when it has returned from it."""
        asleep = 0
        while asleep < LOOKS:
            if self.link.poll(LOOK_S):
                self.expect_no_error()
                return False
            with open(f"/proc/{self.process.pid}/stat") as file:
                asleep += file.read().rpartition(")")[2].split()[0] == "S"
        return True

    def has_left(self, until: float) -> bool:
        """Return whether it leaves the call before this time, with or without an error."""
        if not self.link.poll(max(0.0, until - time.monotonic())):
            return False
        try:
            self.link.recv()
        except EOFError:  # the process has crashed
            return False
        return True


def die_with_parent() -> None:
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def take_part(rank: int, call: str, link: Any) -> None:
    """Run a rank. It receives the port of the store, and later the order to close its connections. It sends an error or
    an empty text when it has prepared the call, and again when it has left the call."""
    die_with_parent()
    for output in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), output)
    over, has_left = threading.Event(), threading.Event()

    def check() -> None:
        if over.is_set():
            raise RoundBroken

    def close_connections() -> None:
        """Do what `rdzv.rounds()` does when a round breaks."""
        link.recv()
        over.set()
        while True:
            store.end_call()
            groups.end_collectives()
            if has_left.wait(AGAIN_S):
                return

    try:
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(link.recv()), WORLD_SIZE=str(RANKS))
        store, groups = RoundStore(check), Groups()
        groups.form("gloo", {"store": store, "rank": rank, "world_size": RANKS}, store)
        begin = CALLS[call]()
        threading.Thread(target=close_connections, daemon=True).start()
        link.send("")
        if rank != LOST:
            begin()
            link.send("")
    except (Exception, RoundBroken) as error:  # noqa: BLE001  # whatever it is, the parent prints it
        link.send(f"{type(error).__name__}: {error}")
    has_left.set()
    signal.pause()  # its connections stay open


def measure(call: str, loss: str) -> str:
    """Return what it takes at worst to end the call on all ranks that are left."""
    worst = WAYS[0]
    for _ in range(ATTEMPTS if call in GROUPS else 1):
        worst = max(worst, attempt(call, loss), key=WAYS.index)
        if worst == REPLACED:
            break
    return worst


def attempt(call: str, loss: str) -> str:
    """Return what it takes this time."""
    ranks = [Rank(rank, call) for rank in range(RANKS)]
    try:
        store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        for rank in ranks:
            rank.link.send(store.port)
        for rank in ranks:
            rank.expect_no_error()
        survivors = [rank for rank in ranks if rank is not ranks[LOST]]
        waiting = [rank for rank in survivors if rank.waits()]
        if not waiting:
            return RETURNS
        ranks[LOST].send_signal(LOSSES[loss])
        waiting = still_in_call(waiting, BY_ITSELF_S)
        if not waiting:
            return BY_ITSELF
        for rank in survivors:
            rank.link.send("close")
        return REPLACED if still_in_call(waiting, CLOSED_S) else CLOSED
    except UnsupportedError as error:
        print(f"{call}: {error}", file=sys.stderr)
        return UNSUPPORTED
    finally:
        for rank in ranks:
            rank.process.kill()
            rank.process.join()


def still_in_call(ranks: Sequence[Rank], within_s: float) -> list[Rank]:
    """Return the ranks that do not leave the call within this time."""
    until = time.monotonic() + within_s
    return [rank for rank in ranks if not rank.has_left(until)]


def main(calls: Sequence[str]) -> None:
    trials = [(call, loss) for call in calls or CALLS for loss in LOSSES]
    with ProcessPoolExecutor(TRIALS, FORK, die_with_parent) as pool:
        ways = pool.map(measure, *zip(*trials, strict=True))
    found: dict[str, dict[str, str]] = {}
    for (call, loss), way in zip(trials, ways, strict=True):
        found.setdefault(call, {})[loss] = way
    print(json.dumps({"torch": torch.__version__, "calls": found}))


if __name__ == "__main__":
    main(sys.argv[1:])
