"""A worker that pauses in the way that a line of its input names, until the next line. It prints a line at each end.

Loggers write all the time, in a thread, in a process, and to a connection that the loader has inherited.
"""

import contextlib
import datetime
import hashlib
import os
import select
import socket
import subprocess
import sys
import threading
import time

import torch
import torch.distributed as dist
from torch import save as stock_save

import rdzv
from rdzv.page import motion

NAP_S = 0.01
LOGGER = "import time\nwhile True: print('x' * 100_000, flush=True); time.sleep(0.05)"


def is_over(within_s=NAP_S):
    return bool(select.select([0], [], [], within_s)[0])


def sleeps():
    is_over(None)


def spins():
    while not is_over(0):
        hashlib.pbkdf2_hmac("sha1", b"a", b"b", 20_000)


def computes():
    while not is_over():
        time.sleep(NAP_S)
        time.sleep(NAP_S)


def writes(until=is_over):
    with open(os.devnull, "wb", buffering=0) as file:
        while not until():
            file.write(b"x")


def connect():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return socket.create_connection(server.getsockname()), server.accept()[0]


def fetches(ends=None, until=is_over):
    client, server = ends or connect()
    with client, server:
        while not until():
            server.send(b"x")
            client.recv(1)


def uploads():
    thread = threading.Thread(target=writes)
    thread.start()
    thread.join()


def reduces():
    while not is_over():
        dist.all_reduce(torch.ones(1))


class Stuck:
    def __reduce__(self):
        sleeps()
        return int, ()


def saves():
    stock_save(Stuck(), os.devnull)


class Tasks(torch.utils.data.Dataset):
    def __getitem__(self, task):
        task()
        return 0


def load(task):
    tasks[:] = [task]
    list(loader)


def loader_writes():
    load(writes)


def loader_fetches():
    load(fetches)


def loader_sleeps():
    load(sleeps)


motion.IDLE_S = motion.SAMPLE_S = NAP_S
tasks = []
loader = torch.utils.data.DataLoader(
    Tasks(), sampler=tasks, num_workers=1, persistent_workers=True, multiprocessing_context="fork"
)
inherited = connect()
load(int)
threading.Thread(target=fetches, args=(inherited, lambda: time.sleep(NAP_S)), daemon=True).start()
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=datetime.timedelta(hours=3))
threading.Thread(target=writes, args=(lambda: time.sleep(NAP_S),), daemon=True).start()
logger = subprocess.Popen([sys.executable, "-c", LOGGER], stdout=subprocess.DEVNULL)
time.sleep(5 * NAP_S)  # the kernel notes the start of a thread in ticks
with contextlib.suppress(EOFError):
    while kind := input():
        rdzv.progress(step=1)
        print(flush=True)
        globals()[kind]()
        input()
        print(flush=True)
logger.kill()
