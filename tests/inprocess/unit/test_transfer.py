"""How a state reaches other workers: see rdzv/inprocess/transfer.py."""

from __future__ import annotations

import pickle
from collections import Counter, defaultdict
from typing import Any

import pytest
import torch

from rdzv.declared import State
from rdzv.inprocess import transfer
from tests.inprocess.unit.thread_ranks import CPU, Threads


@pytest.mark.parametrize(
    "kind", ["float32", "float64", "bfloat16", "int64", "uint8", "bool", "complex64", "float8_e4m3fn"]
)
def test_a_small_tensor_arrives_as_it_was(kind: str) -> None:
    dtype = getattr(torch, kind)
    for tensor in (torch.tensor(1.5), torch.ones(0, 2), torch.arange(6.0).reshape(2, 3).t()):
        sent = tensor.to(dtype)
        [arrived] = transfer.fill(pickle.loads(pickle.dumps(transfer.split([sent], {}))), {})
        assert (arrived.dtype, arrived.shape) == (sent.dtype, sent.shape)
        assert torch.equal(arrived.to(torch.complex128), sent.to(torch.complex128))


def test_a_small_tensor_arrives_on_its_device_if_the_script_has_set_another_default() -> None:
    structure = transfer.split(torch.tensor(1.5), {})
    with torch.device("meta"):
        assert transfer.fill(structure, {}).device == CPU


def test_a_sparse_tensor_is_sent_with_the_structure(monkeypatch: pytest.MonkeyPatch) -> None:
    threads = Threads(2, monkeypatch)
    ranks = [State(step=step, seen=(torch.eye(40) * step).to_sparse()) for step in (1, 2)]
    threads.run([(state, True) for state in ranks])
    assert torch.equal(ranks[0].seen.to_dense(), torch.eye(40) * 2)


def test_a_dictionary_arrives_with_its_type_and_attributes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Modules load their state in another way if it does not have the version of their class."""

    class Versioned(torch.nn.Linear):  # type: ignore[misc]  # torch is not typed here
        _version = 2

        def _load_from_state_dict(self, state: Any, prefix: str, metadata: Any, *more: Any) -> None:
            assert metadata["version"] == 2
            super()._load_from_state_dict(state, prefix, metadata, *more)

    threads = Threads(2, monkeypatch)
    ranks = [State(step=step, model=Versioned(8, 8), seen=Counter(a=step), sums=defaultdict(int)) for step in (1, 2)]
    seen = ranks[0].seen
    threads.run([(state, True) for state in ranks])
    ranks[0].seen["b"] += 1
    ranks[0].sums["b"] += 1
    assert seen == {"a": 2, "b": 1}, "the script has its own name for it"
    assert torch.equal(ranks[0].model.weight, ranks[1].model.weight)


@pytest.fixture
def messages(monkeypatch: pytest.MonkeyPatch) -> list[torch.Tensor]:
    """Return what the ranks have sent to single others so far."""
    found: list[torch.Tensor] = []
    send = Threads.isend
    monkeypatch.setattr(Threads, "isend", lambda self, tensor, peer: found.append(tensor) or send(self, tensor, peer))
    return found


def test_tensors_of_all_types_are_sent_as_bytes(monkeypatch: pytest.MonkeyPatch, messages: list[torch.Tensor]) -> None:
    """gloo refuses some types."""
    threads = Threads(2, monkeypatch)
    ranks = [State(step=step, seen=torch.full((5, 5), step, dtype=torch.int16)) for step in (1, 2)]
    threads.run([(state, True) for state in ranks])
    assert {tensor.dtype for tensor in messages} == {torch.uint8}
    assert torch.equal(ranks[0].seen, ranks[1].seen)


def test_many_small_tensors_are_sent_together(monkeypatch: pytest.MonkeyPatch, messages: list[torch.Tensor]) -> None:
    """A model can have tens of thousands, and each message takes time."""
    threads = Threads(3, monkeypatch)
    sizes = [30 + at % 7 for at in range(2000)]
    ranks = [State(step=step, parts=[torch.full((size,), step + size) for size in sizes]) for step in (1, 2, 2)]
    threads.run([(state, True) for state in ranks])
    assert len(messages) == 3, "the size of the structure, the structure, and all tensors"
    assert all(part.tolist() == [2 + size] * size for part, size in zip(ranks[0].parts, sizes, strict=True))


def test_tensors_that_share_memory_only_in_a_new_worker_arrive_apart(monkeypatch: pytest.MonkeyPatch) -> None:
    """The script keeps the best parameters. At first they are the present ones."""

    def begun(seed: int) -> State:
        torch.manual_seed(seed)
        model = torch.nn.Linear(8, 8)
        return State(best=model.state_dict(), model=model, step=0)

    threads = Threads(2, monkeypatch)
    old, new = begun(0), begun(1)
    best = {name: it.clone() for name, it in old.best.items()}
    old.best = {name: it.clone() for name, it in best.items()}
    with torch.no_grad():
        old.model.weight.add_(1)
    old.step = 1
    threads.run([(old, True), (new, False)])
    assert torch.equal(new.best["weight"], best["weight"])
    assert torch.equal(new.model.weight, best["weight"] + 1)


class Pair(torch.Tensor):  # type: ignore[misc]  # torch is not typed here
    """A tensor that consists of others, like a quantized parameter. It has no memory of its own."""

    @staticmethod
    def __new__(cls, one: torch.Tensor, other: torch.Tensor) -> Pair:
        made: Pair = torch.Tensor._make_wrapper_subclass(cls, one.shape, dtype=one.dtype)
        made.one, made.other = one, other
        return made

    def __init__(self, one: torch.Tensor, other: torch.Tensor) -> None: ...

    def __tensor_flatten__(self) -> tuple[list[str], None]:
        return ["one", "other"], None

    def __reduce_ex__(self, _: object) -> Any:
        return Pair, (self.one, self.other)

    def detach(self) -> Pair:
        return self

    clone = detach

    @classmethod
    def __torch_dispatch__(cls, *call: object) -> Any:
        raise AssertionError(call)


def test_tensors_without_a_block_of_memory_are_sent_with_the_structure() -> None:
    tensors: transfer.Tensors = {}
    structure = transfer.split([Pair(torch.ones(50), torch.zeros(50)), torch.empty(50, device="meta")], tensors)
    pair, later = transfer.fill(pickle.loads(pickle.dumps(structure)), {})
    assert (pair.one.tolist(), later.device.type, tensors) == ([1] * 50, "meta", {})


def test_elements_arrive_in_any_order_of_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    threads = Threads(2, monkeypatch)
    ranks = [
        State(step=step, equal=torch.full((1,), step).expand(50), turned=(torch.arange(50.0).reshape(5, 10) * step).t())
        for step in (1, 2)
    ]
    threads.run([(state, True) for state in ranks])
    assert torch.equal(ranks[0].equal, ranks[1].equal)
    assert torch.equal(ranks[0].turned, ranks[1].turned)


@pytest.mark.parametrize("new", [{3}, {0, 1, 2}, {0, 2, 4}])
def test_workers_that_have_the_state_do_not_receive_it(monkeypatch: pytest.MonkeyPatch, new: set[int]) -> None:
    threads = Threads(5, monkeypatch)
    ranks = [State(step=int(rank not in new), seen=torch.full((100_000,), float(rank not in new))) for rank in range(5)]
    threads.run([(state, rank not in new) for rank, state in enumerate(ranks)])
    assert all(state.seen.all() for state in ranks)
    assert [size // 400_000 for size in threads.received] == [int(rank in new) for rank in range(5)]
