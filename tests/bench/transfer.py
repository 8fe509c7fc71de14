"""The CPU time of a transfer between two movers, sender and receiver together: python -m tests.bench.transfer

The peer is the least that such a transfer can do: sendfile and recv_into, with a checksum on each side.
"""

import itertools
import mmap
import os
import socket
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from rdzv.rescue.storage.core.label import HEAD
from rdzv.rescue.storage.mover.wire import checksum_of
from rdzv.rescue.storage.mover_calls import CHUNK_BYTES
from rdzv.rescue.storage.places.slots import Slot
from rendezvousd.common.memory_file import memory_file
from tests.rescue.unit.mover.movers import Mover, label_of

SIZE = 512 << 20
OFFSETS = range(HEAD, HEAD + SIZE, CHUNK_BYTES)
TURNS = 9


@contextmanager
def by_movers(slot, *, uses_tls):
    """Yield a function that makes one transfer."""
    steps = itertools.count()

    def transfer():
        shard = label_of(next(steps), size=SIZE)
        slot.commit(shard)
        sender.send(shard, slot=slot)

    with (
        tempfile.TemporaryDirectory() as folder,
        Mover(Path(folder), "a", uses_tls=uses_tls) as sender,
        Mover(Path(folder), "b", uses_tls=uses_tls) as partner,
    ):
        partner.enter(1, rank=1)
        sender.enter(1, partner=partner.peer)
        yield transfer


@contextmanager
def by_bare_socket(slot):
    """The same without a protocol."""
    source = memoryview(mmap.mmap(slot.fd, 0))
    target = memoryview(mmap.mmap(-1, len(source)))

    def send(offset):
        os.sendfile(sender.fileno(), slot.fd, offset, CHUNK_BYTES)
        return checksum_of(source[offset:][:CHUNK_BYTES])

    def receive(offset):
        receiver.recv_into(target[offset:], CHUNK_BYTES, socket.MSG_WAITALL)
        return checksum_of(target[offset:][:CHUNK_BYTES])

    def transfer():
        received = thread.submit(list, map(receive, OFFSETS))
        assert list(map(send, OFFSETS)) == received.result()

    with (
        ThreadPoolExecutor(1) as thread,
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as sender,
        listener.accept()[0] as receiver,
    ):
        yield transfer


def cpu_s_a_gb(transfer):
    began_at = time.process_time()
    transfer()
    return (time.process_time() - began_at) * 1e9 / SIZE


def main():
    slot = Slot(memory_file("bench"))
    for offset in OFFSETS:
        os.pwrite(slot.fd, os.urandom(CHUNK_BYTES), offset)
    for name, uses_tls in {"plain": False, "TLS": True}.items():
        with by_movers(slot, uses_tls=uses_tls) as ours, by_bare_socket(slot) as bare:
            ours()  # the first transfer allocates the receiver's memory
            bare()
            pairs = [(cpu_s_a_gb(ours), cpu_s_a_gb(bare)) for _ in range(TURNS)]
        median_s = statistics.median(ours_s for ours_s, _ in pairs)
        ratio = statistics.median(ours_s / bare_s for ours_s, bare_s in pairs)
        print(f"{name}: {median_s:.2f} CPU seconds for each GB, {ratio:.2f} times those of a bare socket", flush=True)


if __name__ == "__main__":
    main()
