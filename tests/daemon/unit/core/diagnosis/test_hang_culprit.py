"""Which worker hangs: the order of the witnesses, and what each can tell (Hang)."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from rendezvousd.common.model import Collective, WorkerEvidence
from rendezvousd.common.waits import GIL
from rendezvousd.core.diagnosis.hang_culprit import find_culprit, is_complete

ALL_REDUCE = "all_reduce (/usr/lib/python3/site-packages/torch/distributed/distributed_c10d.py:3149)"
RECV = "recv (/usr/lib/python3/site-packages/torch/distributed/distributed_c10d.py:2600)"
STEP = "step (/home/me/train.py:31)"
LOAD = "load (/home/me/data.py:12)"


def call(number: int = 53, name: str = "all_reduce 3", *, group: str = "0", pending: bool = True) -> Collective:
    return Collective(group=group, number=number, name=name, pending=pending)


def waits(*calls: Collective) -> dict[str, Any]:
    """A worker that waits in a collective."""
    return {"stack": (ALL_REDUCE, STEP), "collectives": calls or (call(),), "answers": True}


def loads(*calls: Collective) -> dict[str, Any]:
    """A worker that hangs in its data loader, after it has finished all collectives."""
    return {"stack": (LOAD, STEP), "collectives": calls or (call(52, pending=False),), "answers": True}


def find(*workers: dict[str, Any]) -> tuple[list[int], str]:
    """Return the ranks of the culprits, and why."""
    found = find_culprit([WorkerEvidence(rank=rank, **it) for rank, it in enumerate(workers)])
    assert found is not None
    return [it.rank for it in found.workers], found.why


def without_recorder(worker: dict[str, Any]) -> dict[str, Any]:
    return {"stack": worker["stack"]}


@pytest.mark.smoke
def test_a_stopped_process_is_the_reason_whatever_the_others_do() -> None:
    assert find(waits(), waits(), {"process_state": "T"}) == ([2], "stopped by a signal (process state T)")
    ranks, why = find(waits(), {"process_state": "D"})
    assert ranks == [1]
    assert "uninterruptible" in why


@pytest.mark.smoke
def test_a_debugger_is_no_hang() -> None:
    assert find_culprit([WorkerEvidence(rank=0, **waits()), WorkerEvidence(rank=1, process_state="t")]) is None


@pytest.mark.smoke
def test_the_recorder_names_who_has_not_called_the_next_collective() -> None:
    assert find(waits(), loads(), waits(), waits()) == ([1], "others wait in all_reduce 3 (Flight Recorder)")
    assert find(waits(), loads())[0] == [1], "also with two workers"


@pytest.mark.smoke
def test_a_worker_that_waits_in_another_group_is_a_victim() -> None:
    """Rank 1 hangs. Rank 0 waits for it in their own group, and ranks 2 and 3 wait for all."""
    done = call(52, pending=False)
    in_group = waits(done, call(7, group="1"))
    hangs = loads(done, call(6, group="1", pending=False))
    assert find(in_group, hangs, waits(), waits())[0] == [1]


@pytest.mark.smoke
def test_a_worker_that_has_called_no_collective_at_all_is_behind() -> None:
    assert find(waits(call(1)), {"answers": True, "stack": (LOAD,)}, waits(call(1)))[0] == [1]


@pytest.mark.smoke
def test_a_pipeline_shows_only_in_stacks() -> None:
    """The recorder of gloo has no send and recv."""
    receives = {"stack": (RECV, STEP), "answers": True}
    assert find(receives, {"stack": (LOAD,), "answers": True}, receives) == (
        [1],
        "others wait in a collective (stacks)",
    )


@pytest.mark.smoke
def test_without_a_recorder_stacks_name_who_is_in_no_collective() -> None:
    workers = [without_recorder(it) for it in (waits(), loads(), waits())]
    assert find(*workers) == ([1], "others wait in a collective (stacks)")


@pytest.mark.smoke
def test_a_worker_without_an_answer_is_the_reason_if_all_others_wait() -> None:
    assert find(waits(), {}, waits())[0] == [1]
    assert find(waits(), {}, loads())[0] == [2], "a known reason comes first"
    assert find(waits(), {}, {})[0] == [], "most hosts are slow"


@pytest.mark.smoke
def test_different_collectives_are_a_mismatch() -> None:
    other = waits(call(name="broadcast 4"))
    assert find(waits(), other, waits()) == ([1], "called broadcast 4, others all_reduce 3 (Flight Recorder)")
    assert find(waits(), other) == ([0, 1], "called all_reduce 3 and broadcast 4 (Flight Recorder)"), "one is wrong"


@pytest.mark.smoke
def test_in_backward_only_the_place_differs() -> None:
    backward = {"stack": ("_engine_run_backward (/x/site-packages/torch/autograd/graph.py:1)", STEP)}
    ranks, why = find(backward, {"stack": (LOAD, STEP)}, backward)
    assert (ranks, why) == ([1], "others are at step (train.py:31) (stacks)")


@pytest.mark.smoke
def test_if_all_wait_alike_no_worker_is_to_blame() -> None:
    assert find(waits(), waits(), waits()) == ([], "all workers are at step (train.py:31)")
    ranks, why = find({}, {})
    assert not ranks
    assert "py-spy" in why


CALLS = st.builds(
    Collective,
    group=st.sampled_from("01"),
    number=st.integers(0, 2),
    name=st.sampled_from("ab"),
    pending=st.booleans(),
)
WORKERS = st.builds(
    WorkerEvidence,
    rank=st.just(0),
    process_state=st.sampled_from(["", "S", "R"]),
    stack=st.lists(st.sampled_from([ALL_REDUCE, STEP, LOAD]), max_size=3).map(tuple),
    collectives=st.lists(CALLS, max_size=2, unique_by=lambda it: it.group).map(tuple),
    answers=st.booleans(),
)


@given(st.lists(WORKERS, max_size=5))
def test_any_evidence_has_an_explanation(workers: list[WorkerEvidence]) -> None:
    from msgspec.structs import replace

    numbered = [replace(it, rank=rank) for rank, it in enumerate(workers)]
    found = find_culprit(numbered)
    assert found is not None
    assert found.why
    assert set(found.workers) <= set(numbered)


@pytest.mark.smoke
@given(st.integers(2, 8).flatmap(lambda size: st.tuples(st.just(size), st.integers(0, size - 1))), st.booleans())
def test_the_one_that_hangs_is_named_in_any_world(world: tuple[int, int], recorder: bool) -> None:
    size, culprit = world
    workers = [loads() if rank == culprit else waits() for rank in range(size)]
    assert find(*(it if recorder else without_recorder(it) for it in workers))[0] == [culprit]


def on_gpu(rank, place, *, number=6, pending=True, answers=True):
    calls = (Collective(group="0 nccl", number=number, name="all_reduce 1", pending=pending),) if answers else ()
    return WorkerEvidence(rank=rank, stack=(f"{place} (/home/me/train.py:1)",), collectives=calls, answers=answers)


@pytest.mark.smoke
@pytest.mark.parametrize("answers", [True, False])
def test_on_gpus_the_rank_that_reads_the_loss_is_not_blamed_for_its_stack(answers):
    workers = [on_gpu(0, "log", answers=answers), *(on_gpu(rank, "save", number=10) for rank in (1, 2, 3))]
    assert find_culprit(workers).workers == ()
    assert is_complete(workers) == answers
    workers[3] = on_gpu(3, "load", number=5, pending=False)
    assert [it.rank for it in find_culprit(workers).workers] == [3]


@pytest.mark.smoke
def test_on_gpus_a_rank_that_holds_the_gil_is_blamed_only_if_all_others_wait():
    holder = replace(on_gpu(0, "parse", answers=False), waits_for=GIL)
    workers = [holder, *(on_gpu(rank, "log") for rank in (1, 2))]
    assert (is_complete(workers), find_culprit(workers).workers) == (True, (holder,))
    workers[2] = on_gpu(2, "load", number=5, pending=False)
    assert [it.rank for it in find_culprit(workers).workers] == [2]
    assert find_culprit([holder, replace(holder, rank=1), on_gpu(2, "log")]).workers == ()
