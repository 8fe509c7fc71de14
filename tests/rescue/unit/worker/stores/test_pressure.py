"""The thread that watches the node's memory."""

import os
import threading

from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker.stores.slots import pressure
from rendezvousd.common.memory_file import memory_file


def test_the_watch_ends_quietly_if_the_script_closes_a_slot_while_it_is_measured(monkeypatch):
    errors, is_closed = [], threading.Event()
    monkeypatch.setattr(threading, "excepthook", errors.append)

    class ClosingSlot(Slot):
        @property
        def allocated_bytes(self):
            os.close(self.fd)
            is_closed.set()
            return super().allocated_bytes

    pressure.MemoryWatch([ClosingSlot(memory_file("slot"))], lambda: None).guard(1)
    assert is_closed.wait(60)
    pressure.stop()
    assert errors == []
