"""A process that is blocked in an all-reduce, with 100 sockets of its own. It prints "ended, 100 sockets live".

The other rank never calls the collective. Another thread of this process ends it. With the argument `unnamed`, gloo's
threads have no name of their own, as in old versions of torch. With `hidden`, their system calls cannot be seen, as in
some sandboxes. Then the sockets are opened before the process group.
"""

from __future__ import annotations

import os
import socket
import sys
import tempfile
import threading
import time
from multiprocessing import get_context

import torch
import torch.distributed as dist

from rdzv.inprocess import gloo_sockets

SOCKETS = 100


def join(rank: int, path: str) -> None:
    dist.init_process_group("gloo", store=dist.FileStore(path, 2), rank=rank, world_size=2)


def silent(path: str) -> None:
    join(1, path)
    time.sleep(3600)


def foreign() -> list[tuple[socket.socket, socket.socket]]:
    """Return connections, opened while another thread makes the process group."""
    with socket.create_server(("127.0.0.1", 0), backlog=SOCKETS) as server:
        return [(socket.create_connection(server.getsockname()), server.accept()[0]) for _ in range(SOCKETS)]


def main() -> None:
    pairs: list[tuple[socket.socket, socket.socket]] = []
    opening = threading.Thread(target=lambda: pairs.extend(foreign()))
    with tempfile.NamedTemporaryFile() as file:
        other = get_context("spawn").Process(target=silent, args=(file.name,), daemon=True)
        other.start()
        opening.start()
        if sys.argv[1:] == ["unnamed"]:
            gloo_sockets.LOOP = "another name"
        if sys.argv[1:] == ["hidden"]:
            gloo_sockets._calls_of_loops = list
            opening.join()
        before = gloo_sockets.open_sockets()
        join(0, file.name)
        opening.join()
        known = set() if gloo_sockets.are_visible() else gloo_sockets.open_sockets() - before
        ended = threading.Event()

        def end() -> None:
            while not ended.wait(0.02):
                gloo_sockets.shut_down(known)

        threading.Thread(target=end).start()
        try:
            dist.all_reduce(torch.zeros(4))
        except RuntimeError:
            ended.set()
        assert ended.is_set(), "the all-reduce has succeeded"
        live = 0
        for one, two in pairs:
            one.sendall(b"x")
            live += two.recv(1) == b"x"
        print(f"ended, {live} sockets live", flush=True)
        other.kill()
        os._exit(0)


if __name__ == "__main__":
    main()
