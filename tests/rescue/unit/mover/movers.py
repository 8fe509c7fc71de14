"""Movers in threads of the test's process, with real sockets on loopback."""

import json
import os
import random
import socket
import threading
import time
from contextlib import ExitStack

from rdzv.rescue.storage import mover_calls as calls
from rdzv.rescue.storage.core.label import HEAD, Label, Name
from rdzv.rescue.storage.mover import door
from rdzv.rescue.storage.mover.service import Service
from rdzv.rescue.storage.mover.settings import Settings
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker.check import records
from rendezvousd.common.memory_file import memory_file
from rendezvousd.common.partners import Partners, Peer

SIZE = 2 * calls.CHUNK_BYTES + 1234


def key_of_round(number):
    return bytes([number]) * 32


def label_of(step, rank=0, size=SIZE, generation=1):
    name = Name(generation=generation, number=step, step=step, token=f"token{generation}")
    offsets = {"table_at": HEAD + size - 20, "small_at": HEAD + size - 10, "end": HEAD + size}
    return Label(name=name, training="abc", ranks=(rank,), world_size=2, is_portable=True, **offsets)


def body_of(label):
    return random.Random(f"{label.name} {label.ranks}").randbytes(label.end - HEAD)


def wait_until(holds):
    ends_at = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < ends_at
        time.sleep(0.005)


class Mover(ExitStack):
    """The mover of a node with one worker, whose calls the test makes."""

    def __init__(self, folder, name, **settings):
        super().__init__()
        self.stem = folder / name / ".out.rescue" / "abc"
        self.stem.parent.mkdir(parents=True)
        self.service = Service(Settings(launcher=name, **{"bandwidth": 1e12} | settings))
        self.node = self.service.node
        listener = self.enter_context(socket.create_server(("127.0.0.1", 0), backlog=512))
        self.peer = Peer(node_name=name, address="127.0.0.1", port=listener.getsockname()[1])
        outside, inside = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self.door = calls.Door(self.enter_context(outside).fileno())
        self.call = self.door.call
        threading.Thread(target=self.service.server.run, args=(listener,), daemon=True).start()
        threading.Thread(target=self._serve, args=(inside,), daemon=True).start()
        self.steps = self.file()
        self.slots = [Slot(self.file()) for _ in range(3)]
        self.call(calls.Attach(0), [self.steps, *(slot.fd for slot in self.slots)])
        self.callback(self.enter, 255)

    def _serve(self, inside):
        with inside:
            door.serve(inside, self.service.execute, self.node.take_errands)

    def file(self):
        fd = memory_file("test")
        self.callback(os.close, fd)
        return fd

    def enter(self, number, rank=0, *, workers=1, trains=False, leaves=False, has_disk=False, **peers):
        seat = {"first_rank": rank, "workers": workers, "world_size": 2, "job_uid": "job1"}
        seat |= {"is_leaving": leaves, "last_training": bytes(self.stem) if has_disk else b""}
        trainings = (bytes(self.stem),) if trains else ()
        partners = Partners(key=key_of_round(number), own=self.peer, **peers)
        self.call(calls.Enter(round=number, round_uid=f"round{number}", partners=partners, trainings=trainings, **seat))

    def fill(self, label):
        slot = self.slots[label.name.number % len(self.slots)]
        slot.erase()
        os.pwrite(slot.fd, body_of(label), HEAD)
        slot.commit(label)
        return slot

    def record(self, step):
        """Write the record of a step as the worker does, and return it as it travels."""
        seat = self.node.seat
        found = records.StepRecord(
            training=str(self.stem), rounds=[seat.round_uid], rank=seat.first_rank, size=2, step=step
        )
        records.write(self.steps, found)
        return {f".steps-{found.rank}": json.dumps([vars(found)]).encode()}

    def send(self, label, keep=None, slot=None):
        request = calls.Send(
            stem=bytes(self.stem), shard=label, keep=keep and keep.name, is_local=True, with_tensors=True
        )
        self.call(request, [(slot or self.fill(label)).fd])

    def write(self, label, **limits):
        self.call(calls.Write(stem=bytes(self.stem), shard=label), [self.fill(label).fd], **limits)

    def fetch(self, source, label, chunks=None):
        fd = self.file()
        assert self.call(calls.Fetch(source=source, shard=label, chunks=chunks), [fd]) == label
        return os.pread(fd, label.end, HEAD)

    def copied_steps(self):
        return sorted(copy.label.name.step for copy in self.node.copies.whole())
