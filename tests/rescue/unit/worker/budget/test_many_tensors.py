"""The work of a rescue for each tensor, counted in calls."""

import json
import sys
from collections import OrderedDict
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from rdzv.rescue.observer import reach
from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker import sharing
from rdzv.rescue.worker.capture import layer_hooks
from rdzv.rescue.worker.stores.slots import image
from rdzv.rescue.worker.stores.slots.copier import Copier
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.samples import Views
from rdzv.rescue.worker.stores.slots.tail import Tail
from rdzv.rescue.worker.tensor_keys import MOMENT, WEIGHT
from rdzv.state import changes, finite, shards
from rdzv.state.exchange import Exchange
from rendezvousd.common.memory_file import memory_file


@contextmanager
def counted():
    """Yield a list with an item for each call that Python code makes."""
    calls = []
    sys.setprofile(lambda _, event, __: event in ("call", "c_call") and calls.append(None))
    try:
        yield calls
    finally:
        sys.setprofile(None)


def state_of(count, make=lambda: torch.ones(4, 2)):
    return {(f"{kind} {at}", kind): make() for at in range(count) for kind in (WEIGHT, MOMENT)}


@pytest.fixture
def shard():
    module = pytest.importorskip("torch.distributed.tensor")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    mesh = module.init_device_mesh("cpu", (1,))
    yield lambda: module.DTensor.from_local(torch.ones(4, 2), mesh, [module.Shard(0)])
    dist.destroy_process_group()


def compare(found):
    return sharing.compare(found, Exchange(), per_rank=(), is_apart=False)


def first_mark(found):
    return Copier(ShardTensors(found=found)).mark()


@pytest.mark.parametrize("work", [compare, first_mark, image.table_of, sharing.placing_of])
def test_ten_times_the_shards_take_at_most_twelve_times_the_calls(shard, work):
    def calls(count):
        found = state_of(count, shard)
        with counted() as made:
            work(found)
        return len(made)

    calls(1)
    assert calls(300) <= 12 * calls(30)


def test_shards_that_are_cut_alike_are_examined_once(shard):
    found = state_of(100, shard)
    with mock.patch.object(shards, "shard_of", wraps=shards.shard_of) as region:
        assert len(image.table_of(found)[0]) == 200
    with mock.patch.object(sharing, "_place_of", wraps=sharing._place_of) as place:
        assert set(compare(found).own) == found.keys()
    assert region.call_count == 1
    assert place.call_count < 10


def test_a_mark_samples_all_weights_and_few_moments_without_a_call_for_each():
    found = state_of(500)
    copier = Copier(ShardTensors(found=found))
    copier.mark()
    with counted() as calls:
        assert (mark := copier.mark()).is_unchanged()
    assert len(calls) < 200
    assert len(mark.layout.sampled) < 540
    found[" 251", WEIGHT].data.zero_()
    assert not mark.is_unchanged()
    mark = copier.mark()
    found[f"{MOMENT} 251", MOMENT].zero_()
    assert not mark.is_unchanged()


def test_a_copy_has_the_samples_of_its_source_with_any_strides():
    found = [torch.rand(9, 7).t(), torch.rand(50), torch.rand(0), torch.rand(40, dtype=torch.complex128).conj()]
    views = Views(found)
    copies = [it.resolve_conj().clone(memory_format=torch.contiguous_format) for it in found]
    assert Views(copies, views).have(views.copy())
    copies[0].zero_()
    assert not Views(copies, views).have(views.copy())


def test_gradients_that_are_alike_take_no_call_for_each():
    found = [torch.ones(3) for _ in range(500)] + [torch.ones(0)]
    with counted() as calls:
        assert finite.Norms(found).is_finite()
    assert len(calls) < 200
    found.append(torch.full([8], torch.nan)[4:])
    assert not finite.Norms(found).is_finite()
    found[-1].untyped_storage().resize_(0)
    assert finite.Norms(found).is_finite()


def test_checksums_in_a_batch_are_those_of_release_0_6(monkeypatch):
    monkeypatch.setattr(changes, "SUMMED", 2)
    found = [torch.arange(40_000 + at).to(kind) for at in range(3) for kind in (torch.int32, torch.int16)]

    def checksum(it):
        whole = len(it) // 1021 * 1021
        sums = torch.cat([it[:whole].view(-1, 1021).sum(0, dtype=it.dtype), it[whole:]])
        return int((sums * (2 * torch.arange(len(sums)) ** 3 + 1)).sum())

    assert changes.checksums(found) == list(map(checksum, found))


def test_the_hooks_that_fsdp_adds_in_each_step_cause_few_searches():
    hooks, layer, searches = layer_hooks.LayerHooks(), torch.nn.Linear(1, 1), []
    hooks.follow({"layer": layer})
    for _ in range(64):
        torch.ones(1, requires_grad=True).register_hook(id)
        tables = hooks._tables
        hooks.read()
        searches.append(hooks._tables is not tables)
    assert sum(searches) < 8
    torch.ones(1, requires_grad=True).register_hook(id)
    layer.register_forward_hook(lambda *_: None)
    assert len(hooks.read()) == len(hooks.added) == 1


def test_the_old_logs_of_a_trainer_are_encoded_once():
    pytest.importorskip("transformers")
    from rdzv.rescue.frameworks.transformers import old_logs

    def restored():
        count, packed = logs.pack(history, len(history))
        return json.loads(old_logs.with_old_logs(json.dumps({"log_history": history[count:]}), packed))["log_history"]

    logs, history = old_logs.OldLogs(), [{"step": at, "text": "a\nb"} for at in range(5000)]
    assert restored() == history
    history += ({"step": at} for at in range(100))
    with mock.patch.object(old_logs, "_block", wraps=old_logs._block) as encode:
        assert restored() == history
    assert encode.call_count <= 4
    del history[7]
    assert restored() == history
    del history[10:]
    assert restored() == history


@pytest.mark.parametrize("kind", [dict, OrderedDict])
def test_one_stamp_shows_each_change_of_many_dictionaries(kind):
    tables = [kind(a=at, b=None) for at in range(50)]
    empty = kind()
    items = [1]
    check = reach.IdentityCheck([*tables, empty, items])
    for container, key in ((tables[31], "b"), (items, 0)):
        before = container[key]
        container[key] = "other"
        assert not check.is_unchanged()
        assert not check.is_unchanged()
        container[key] = before
        assert check.is_unchanged()
    empty["hook"] = 1
    assert not check.is_unchanged()
    empty.clear()
    assert check.is_unchanged()
    if kind is OrderedDict:
        tables[7].move_to_end("a")
        assert not check.is_unchanged()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64])
def test_joined_norms_are_those_of_torch_and_see_each_tensor(dtype):
    found = [torch.full([2 + at % 5], at, dtype=dtype)[1:] for at in range(130)]
    wanted = [torch.cat(found[at : at + finite.JOINED]).norm().item() for at in range(0, 130, finite.JOINED)]
    assert finite.Norms(found).values() == wanted
    for gradient in found:
        gradient[-1] = torch.inf
        assert not finite.Norms(found).is_finite()
        gradient[-1] = 0
    bad = torch.tensor([0, 0, torch.nan], dtype=dtype)
    for odd in (bad[::2], bad.to_sparse(), bad.real.double()):
        assert not finite.Norms([*found, odd]).is_finite()


@pytest.mark.parametrize("is_gathered", [True, False])
def test_a_slot_has_the_elements_of_many_small_tensors(is_gathered):
    kinds = torch.float32, torch.bfloat16, torch.int64
    found = {(str(at), WEIGHT): torch.arange(at, at + at % 37).to(kinds[at % 3]) for at in range(1100)}
    matrix = torch.arange(6.0).view(2, 3)
    found["matrix", MOMENT] = matrix if is_gathered else matrix.t()
    found["step", MOMENT] = torch.tensor(3.0)
    name = Name(generation=1, number=1, step=1, token="")
    label = Label(name=name, training="", ranks=(0,), world_size=1, is_portable=False)
    copier = Copier(ShardTensors(found=found))

    def assert_copied():
        mark = copier.mark()
        assert bool(mark.layout.writes) == is_gathered
        saved = image.Image(slot.fd, copier.copy(mark, Tail(b"small"), slot, label))
        assert all(torch.equal(saved.tensor(key), tensor) for key, tensor in found.items())

    with open(memory_file("slot"), "rb") as file:
        slot = Slot(file.fileno())
        assert_copied()
        found["600", WEIGHT].data = torch.ones(99)
        assert_copied()
        found["601", WEIGHT] = torch.ones(5)
        assert_copied()
        mark = copier.mark()
        found["602", WEIGHT].data.add_(1)
        assert copier.copy(mark, Tail(b""), slot, label) is None


def test_a_mark_notices_changes_of_a_shard_and_of_its_local_tensor(shard):
    found = state_of(3, shard)
    copier = Copier(ShardTensors(found=found))
    for changed in (found[" 1", WEIGHT], shards.local_of(found[" 2", WEIGHT])):
        mark = copier.mark()
        assert mark.is_unchanged()
        changed.mul_(1)
        assert not mark.is_unchanged()
