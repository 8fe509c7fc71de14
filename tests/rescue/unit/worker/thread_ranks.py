"""Ranks as threads of this process, with the real `SideChannel` on groups that only count."""

import queue
import threading
from collections import Counter, defaultdict
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from rdzv.rescue.worker import sharing
from rdzv.rescue.worker.drivers.loop import channel
from rdzv.rescue.worker.replica_groups import NodeRank
from rdzv.state import exchange

GPUS = 8
mine = threading.local()  # `rank`, and `counts`
_turn = threading.Lock()  # thousands of threads that poll for the interpreter would leave it no time


class Group:
    """One rank's end of a group of gloo, which connects all pairs."""

    def __init__(self, boxes, rank, size):
        self._boxes, self._rank, self._size = boxes, rank, size
        mine.counts.update({"sockets": size - 1, "store calls": size})

    def rank(self):
        return self._rank

    def size(self):
        return self._size

    def allgather(self, outputs, inputs):
        self._send(inputs[0], range(self._size))
        self._receive(outputs[0])

    def allreduce(self, tensors, _):
        rows = [torch.empty_like(tensors[0]) for _ in range(self._size)]
        self.allgather([rows], tensors)
        tensors[0].copy_(torch.stack(rows).amax(0))

    def gather(self, outputs, inputs, _):
        self._send(inputs[0], [0])
        self._receive(outputs[0] if outputs else [])

    def broadcast(self, tensors, _):
        if self._rank:
            self._receive(tensors)
        else:
            self._send(tensors[0], range(1, self._size))

    def _send(self, tensor, receivers):
        data = tensor.numpy().tobytes()
        for receiver in receivers:
            mine.counts["bytes"] += len(data)
            self._boxes[self._rank, receiver].put(data)

    def _receive(self, tensors):
        for sender, tensor in enumerate(tensors):
            box = self._boxes[sender, self._rank]
            if box.empty():
                _turn.release()
                data = box.get()
                _turn.acquire()
            else:
                data = box.get()
            mine.counts["bytes"] += len(data)
            memoryview(tensor.numpy()).cast("B")[:] = data


class Store:
    def __init__(self):
        self._store = dist.HashStore()

    def __getattr__(self, name):
        def call(*args):
            result = getattr(self._store, name)(*args)
            sizes = [len(value) for value in (*args, result) if isinstance(value, bytes)]
            mine.counts.update({"store calls": 1, "bytes": sum(sizes)})
            return result

        return call


def run_ranks(size, program):
    """Return the results of `program(ranks)` on all ranks, or raise the first exception."""
    boxes, store, ended = {}, Store(), queue.SimpleQueue()

    class Channel(channel.SideChannel):
        def _group(self, name, members):
            of_group = boxes.setdefault((name, members[0]), defaultdict(queue.SimpleQueue))
            return Group(of_group, members.index(self.rank()), len(members))

        def _wait(self, *_):
            pass

        def _store(self):
            return store

    def run(rank):
        mine.rank, mine.counts = rank, Counter()
        try:
            with _turn:
                ranks = Channel()
                ranks._tree = [ranks._group("tree", members) for members in ranks._families()]
                ended.put((rank, program(ranks)))
        except BaseException as error:  # noqa: BLE001
            ended.put((None, error))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(exchange, "size", lambda: size)
        patch.setattr(exchange, "rank", lambda: mine.rank)
        patch.setattr(sharing, "place_on_node", lambda: NodeRank(*divmod(mine.rank, GPUS), min(size, GPUS)))
        patch.setattr(channel, "SideThread", lambda: SimpleNamespace(away=nullcontext))
        patch.setattr(channel, "atexit", SimpleNamespace(register=id))
        for rank in range(size):
            threading.Thread(target=run, args=(rank,), daemon=True).start()
        results = {}
        while len(results) < size:
            rank, result = ended.get()
            if rank is None:
                raise result
            results[rank] = result
    return [results[rank] for rank in range(size)]
