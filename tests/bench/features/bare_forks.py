"""The least that any launcher must do in a restart. It stops the other worker, and lets two waiting forks begin.

bare_forks.py ROUNDS SCRIPT ARGUMENT...
"""

import gc
import os
import runpy
import signal
import sys

import torch.distributed as dist

WORKERS = 2


def fork(rank, gate):
    if pid := os.fork():
        return pid
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(WORKERS), MASTER_ADDR="127.0.0.1")
    os.environ.update(MASTER_PORT=os.read(gate, 5).decode().strip(), TORCHELASTIC_USE_AGENT_STORE="True")
    sys.argv = sys.argv[2:]
    try:
        runpy.run_path(sys.argv[0], run_name="__main__")
    finally:
        os._exit(1)


gc.freeze()
gates = [os.pipe() for _ in range(int(sys.argv[1]))]
rounds = [[fork(rank, reader) for rank in range(WORKERS)] for reader, _ in gates]
stores = [dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False) for _ in gates]
for pids, (_, writer), store in zip(rounds, gates, stores, strict=True):
    os.write(writer, b"%5d" % store.port * WORKERS)
    pids.remove(os.wait()[0])
    for pid in pids:
        os.kill(pid, signal.SIGTERM)
        os.waitpid(pid, 0)
