"""Slots on hosts that count memory in their own way, and on AMD's runtime."""

import os
from types import SimpleNamespace

import pytest

from rdzv.compat import native
from rdzv.rescue.storage.places import slots
from rendezvousd.common import memory
from rendezvousd.common.memory_file import memory_file


@pytest.mark.parametrize(
    ("total", "available", "wanted"), [(500, 390, 300), (80, 60, 60)], ids=["a host", "a container's own share"]
)
def test_the_memory_of_a_gpu_that_is_a_numa_node_is_no_room(tmp_path, total, available, wanted):
    nodes = "sys/devices/system/node"
    files = {
        "proc/meminfo": f"MemTotal: {total} kB\nMemAvailable: {available} kB\n",
        f"{nodes}/has_cpu": "0\n",
        f"{nodes}/has_memory": "0-1\n",
        f"{nodes}/node0/cpulist": "0-71\n",
        f"{nodes}/node0/meminfo": "Node 0 MemTotal: 400 kB\nNode 0 MemFree: 200 kB\n",
        f"{nodes}/node1/cpulist": "\n",
        f"{nodes}/node1/meminfo": "Node 1 MemTotal: 100 kB\nNode 1 MemFree: 90 kB\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert memory.free_bytes(tmp_path) == 1024 * wanted


def test_a_freed_slot_is_empty_although_gvisor_reports_its_blocks(monkeypatch):
    def fstat(fd):
        size = os.fstat(fd).st_size
        return SimpleNamespace(st_size=size, st_blocks=size // 512)

    monkeypatch.setattr(slots, "os", SimpleNamespace(**vars(os) | {"fstat": fstat}))
    slot = slots.Slot(memory_file("slot"))
    for _ in range(2):
        slot.allocate(1 << 20)
        assert slot.allocated_bytes == 1 << 20
        slot.free()
        slot.erase()
        assert slots.Slot(slot.fd).allocated_bytes == 0
        assert slot.label() is None
    os.close(slot.fd)


@pytest.mark.parametrize("maker", ["cu", "hip"])
def test_our_threads_relax_the_capture_mode_of_either_maker(monkeypatch, maker):
    modes = []
    library = SimpleNamespace(**{f"{maker}ThreadExchangeStreamCaptureMode": modes.append})
    monkeypatch.setattr(native, "_libc", library)
    monkeypatch.setattr(native.ctypes, "CDLL", lambda *_: library)
    native.relax_stream_capture()
    assert [mode._obj.value for mode in modes] == [2]
