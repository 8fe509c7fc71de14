"""A worker that sends its state to two others, of which one dies before it has received everything.

The argument `one` sends only to that worker, like a part of a sharded model. It prints "the state is kept" when it no
longer waits for that."""

from __future__ import annotations

import os
import signal
import sys
import tempfile
import threading
from multiprocessing import get_context

import torch
import torch.distributed as dist

from rdzv.inprocess import gloo_sockets, transfer
from rdzv.inprocess.rounds import RoundBroken

ELEMENTS = 20_000_000  # the kernel cannot take all of them from the sender at once


def join(rank: int, path: str) -> None:
    dist.init_process_group("gloo", store=dist.FileStore(path, 3), rank=rank, world_size=3)


def receive(rank: int, path: str) -> None:
    join(rank, path)
    route = transfer.Route(0, torch.device("cpu"), lambda: None)
    structure = transfer.send_structure(None, route)
    received = torch.ones(ELEMENTS)
    if rank == 1:
        threading.Thread(target=die_at_change, args=(received,)).start()
    if sys.argv[1:] != ["one"]:
        while True:
            transfer.send_tensors(structure, {(): received}, route, keeps=True)
    elif rank == 1:
        dist.recv(received, 0)


def die_at_change(received: torch.Tensor) -> None:
    while received[0]:
        pass
    os.kill(os.getpid(), signal.SIGKILL)


def main() -> None:
    over, ended = threading.Event(), threading.Event()

    def check() -> None:
        if over.is_set():
            raise RoundBroken

    def end_round() -> None:
        receivers[0].join()
        over.set()
        while not ended.wait(0.02):
            gloo_sockets.shut_down()

    with tempfile.NamedTemporaryFile() as file:
        receivers = [get_context("fork").Process(target=receive, args=(rank, file.name)) for rank in (1, 2)]
        for receiver in receivers:
            receiver.start()
        join(0, file.name)
        threading.Thread(target=end_round).start()
        route, tensors = transfer.Route(0, torch.device("cpu"), check), transfer.Tensors()
        structure = transfer.split(torch.zeros(ELEMENTS), tensors)
        transfer.send_structure(structure, route)
        try:
            if sys.argv[1:] == ["one"]:
                route.wait(transfer.PendingMessages([dist.isend(tensors[()], 1)]))
            while True:  # on a busy machine, the death may come after a whole message
                transfer.send_tensors(structure, tensors, route, keeps=False)
        except (RuntimeError, RoundBroken):
            print("the state is kept", flush=True)
        ended.set()
        receivers[1].kill()
        os._exit(0)


if __name__ == "__main__":
    main()
