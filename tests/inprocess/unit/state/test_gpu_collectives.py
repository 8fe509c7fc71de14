"""What NCCL does differently from gloo, without a GPU: its calls return before their results are there, and an abort
ends them without an error."""

from __future__ import annotations

import os
import threading
import time
from contextlib import AbstractContextManager, nullcontext
from typing import Any, ClassVar

import pytest
import torch
import torch.distributed as dist

from rdzv.api.links.rounds_link import ROUND_UID
from rdzv.compat import torch_private
from rdzv.declared import State
from rdzv.inprocess.group import Groups
from rdzv.inprocess.rounds import Loop, RoundBroken, World
from rdzv.inprocess.tracked_state import tracker_of
from rdzv.state import nccl
from tests.inprocess.unit.thread_ranks import LIMIT_S, Link, Threads

HANDLING = "TORCH_NCCL_ASYNC_ERROR_HANDLING"


class Gpu:
    """Stands in for a GPU. `breaks`: the round breaks while it works, and so its collectives are aborted."""

    def __init__(self, link: Link, monkeypatch: pytest.MonkeyPatch) -> None:
        self.breaks = False
        self._link = link
        monkeypatch.setattr(nccl, "wait_for_gpu", self._work)

    def _work(self) -> bool:
        if self.breaks:
            self._link.broken.set()
        return True


@pytest.mark.parametrize("skips", [False, True], ids=["optimizer steps", "GradScaler skips its step"])
def test_no_step_counts_whose_gradients_are_incomplete(skips: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    link = Link()
    gpu, loop = Gpu(link, monkeypatch), Loop(lambda *_: link)  # type: ignore[arg-type]
    model = torch.nn.Linear(2, 2)
    state = State(model=model, optimizer=torch.optim.SGD(model.parameters(), lr=1.0))
    Threads(1, monkeypatch).run([(state, False)], loop.check)

    def train() -> None:
        with World(loop, state).step(state):
            model(torch.ones(1, 2)).sum().backward()
            if not skips:
                state.optimizer.step()

    train()
    weight, gpu.breaks = model.weight.clone(), True
    with pytest.raises(RoundBroken):
        train()
    assert (state.step, tracker_of(state).guard.is_whole, model.weight.grad) == (1, True, None)
    assert torch.equal(model.weight, weight)


def test_a_state_that_has_not_arrived_completely_is_not_sent_to_others(monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = (State(step=step, seen=torch.full((50,), step)) for step in (1, 0))
    monkeypatch.setattr(nccl, "wait_for_gpu", lambda: True)

    def check() -> None:
        if new.seen[0]:
            raise RoundBroken

    with pytest.raises(RoundBroken):
        Threads(2, monkeypatch).run([(old, True), (new, False)], check)
    assert (tracker_of(old).guard.is_whole, tracker_of(new).guard.is_whole) == (True, False)


class Communicator:
    """Its abort waits for the others, as NCCL's does if they use the same GPU."""

    begun = threading.Barrier(3, timeout=LIMIT_S)
    aborted: ClassVar[list[Communicator]] = []

    def _get_backend(self, _: torch.device) -> Communicator:
        return self

    def abort(self) -> None:
        self.begun.wait()
        time.sleep(0.05)
        self.aborted.append(self)


def test_all_communicators_are_aborted_at_the_same_time_and_then_their_groups_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    communicators, ended = [Communicator() for _ in range(3)], []
    monkeypatch.setattr(torch_private, "all_groups", lambda: communicators)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    abort = "_abort_process_group"
    monkeypatch.setattr(dist.distributed_c10d, abort, lambda: ended.append(len(Communicator.aborted)))
    Groups().destroy(1, failed=True)
    assert ended == [3]


class BrokenStore(dist.HashStore):  # type: ignore[misc]  # torch is not typed here
    """The round breaks before all workers are there."""

    def wait(self, keys: list[str]) -> None:
        raise RoundBroken

    def for_new_workers(self) -> AbstractContextManager[None]:
        return nullcontext()


def test_no_worker_uses_nccl_before_all_are_there(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would wait for the others, and nothing but a kill ends that."""
    monkeypatch.setenv(ROUND_UID, "r1")
    monkeypatch.setenv("TORCHELASTIC_USE_AGENT_STORE", "True")
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setattr(Groups, "form", lambda *_, **__: pytest.fail("NCCL is used"))
    loop = Loop(lambda *_: Link())  # type: ignore[arg-type]
    loop.store = BrokenStore()
    with pytest.raises(RoundBroken):
        World(loop, None)._form("nccl", {"store": None})


def test_the_watchdog_of_nccl_does_not_end_a_process_that_survives(monkeypatch: pytest.MonkeyPatch) -> None:
    """It sees the end of a peer before the launcher does."""
    monkeypatch.setenv(HANDLING, "1")
    groups, seen = Groups(), []
    for survives in (True, False):
        options: dict[str, Any] = {"rank": 0, "world_size": 1, "store": dist.HashStore()}
        groups.form("gloo", options, None, survives=survives)
        seen.append(os.environ[HANDLING])
        groups.destroy(1)
    assert seen == ["0", "1"]
