"""The CPU time of a transfer between two movers, sender and receiver together: python -m tests.bench.transfer"""

import os
import statistics
import tempfile
import time
from pathlib import Path

from rdzv.rescue.stores.slots.label import HEAD
from tests.unit.mover.movers import Mover, label_of

SIZE = 512 << 20
TURNS = 5


def cpu_s_a_gb(folder, *, uses_tls):
    with Mover(folder, "a", uses_tls=uses_tls) as sender, Mover(folder, "b", uses_tls=uses_tls) as partner:
        partner.enter(1, rank=1)
        sender.enter(1, partner=partner.peer)
        slot = sender.slots[0]
        block = os.urandom(1 << 20)
        for at in range(HEAD, HEAD + SIZE, len(block)):
            os.pwrite(slot.fd, block, at)
        times = []
        for step in range(1 + TURNS):  # the first one allocates the partner's memory
            slot.commit(shard := label_of(step, size=SIZE))
            began_at = time.process_time()
            sender.send(shard, slot=slot)
            times.append((time.process_time() - began_at) * 1e9 / SIZE)
        return statistics.median(times[1:])


if __name__ == "__main__":
    for name, uses_tls in {"plain": False, "TLS": True}.items():
        with tempfile.TemporaryDirectory() as folder:
            print(f"{name}: {cpu_s_a_gb(Path(folder), uses_tls=uses_tls):.2f} CPU seconds for each GB")
