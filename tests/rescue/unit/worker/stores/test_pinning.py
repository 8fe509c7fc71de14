"""Slots are allocated and pinned in pieces, beside the steps (Pin beside the steps)."""

import math
import mmap
import os
import threading
from types import SimpleNamespace

import pytest
import torch

from rdzv.rescue.storage.places import slots
from rdzv.rescue.worker.stores.slots import chunks, mapped
from rdzv.state import accelerators, meanwhile
from rdzv.state.exchange import Exchange

PIECE = 16 * mmap.PAGESIZE


@pytest.fixture
def driver(rank, monkeypatch):
    """Let the rank's slots be pinned as for a GPU."""
    driver = SimpleNamespace(pinned={}, threads=set(), limit=math.inf)

    def register(address, size, _):
        driver.threads.add(threading.current_thread().name)
        if len(driver.pinned) >= driver.limit:
            return 2
        driver.pinned[address] = size
        return 0

    runtime = SimpleNamespace(cudaHostRegister=register, cudaHostUnregister=driver.pinned.pop)
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(mapped, "enter_gpu", id)
    monkeypatch.setattr(mapped, "_refusal", threading.Event())
    monkeypatch.setattr(mapped, "PIECE_BYTES", PIECE)
    driver.slots = rank.filler.voter.shelf.copier.slots
    driver.slots._gpu = 0
    yield driver
    rank.filler.wait()
    driver.slots._gpu = None
    driver.slots.wait()
    driver.slots.unmap()


def test_pin_beside_the_steps_the_first_copy_is_unpinned_and_only_used_slots_follow(rank, driver):
    rank.step()
    assert (rank.found(), driver.pinned) == (1, {})
    rank.filler.before_update()
    driver.slots.wait()
    sizes = [slot.allocated_bytes for slot in slots.of_this_worker() if slot.allocated_bytes]
    assert (len(sizes), sum(sizes)) == (2, sum(driver.pinned.values()))
    assert (max(driver.pinned.values()), driver.threads, rank.found()) == (PIECE, {"rdzv-pin"}, 1)

    driver.slots.release(rank.filler.voter.shelf.slots[1:2])
    assert sum(driver.pinned.values()) == sizes[0]


def test_after_a_refused_pin_all_pins_are_given_back(rank, driver, caplog):
    driver.limit = 5  # more than one slot
    for _ in range(4):
        rank.step()
        driver.slots.wait()
    assert (driver.pinned, driver.threads, rank.found()) == ({}, {"rdzv-pin"}, 4)
    assert caplog.text.count("refuses to pin") == 1


def test_nothing_is_pinned_under_wsl2(rank, driver, monkeypatch):
    monkeypatch.setattr(accelerators, "WSL_DEVICE", os.devnull)
    monkeypatch.setattr(mapped, "may_pin", accelerators.may_pin.__wrapped__)
    rank.step(3)
    driver.slots.wait()
    assert (driver.threads, rank.found()) == (set(), 3)


def test_a_rank_votes_while_its_slot_is_allocated(rank, monkeypatch):
    has_voted = threading.Event()
    allocate = os.posix_fallocate

    def vote(_, is_busy):
        if is_busy:
            has_voted.set()
        return is_busy

    monkeypatch.setattr(meanwhile, "BEAT_S", 0.001)
    monkeypatch.setattr(Exchange, "any", vote)
    monkeypatch.setattr(os, "posix_fallocate", lambda *place: (has_voted.wait(60), allocate(*place)))
    rank.step(2)
    assert (has_voted.is_set(), rank.found()) == (True, 2)


@pytest.mark.parametrize("shape", [(), (700,), (3, 5, 90), (90, 5, 3)])
@pytest.mark.parametrize("is_contiguous", [True, False])
def test_no_copy_crosses_the_border_of_a_pinned_piece(shape, is_contiguous):
    source = torch.randn(shape) if is_contiguous else torch.randn(*shape, 2)[..., 0]
    target = torch.zeros(16 + source.numel())[16:].view(shape)
    for part, values in chunks.within_pins(target, source, 256):
        assert 4 * part.storage_offset() % 256 + part.nbytes <= 256
        part.add_(values)
    assert torch.equal(target, source)
