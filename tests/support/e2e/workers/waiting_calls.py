"""Calls of torch.distributed in which one rank does not take part, so that the others wait."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.nn import Linear, Sequential
from torch.nn.parallel import DistributedDataParallel

from rdzv.inprocess.round_store import RoundStore

# With fewer ranks, each one exchanges data with the lost rank in a barrier. In a larger job some do not.
RANKS = 6
LOST = 2  # in the middle, because old versions of gloo connect to one rank after the other

Call = Callable[[], object]


def _few() -> Any:
    return torch.zeros(RANKS)


def _for_all() -> list[Any]:
    return [_few() for _ in range(RANKS)]


def _model() -> Any:
    return Sequential(*(Linear(256, 256) for _ in range(8)))


def _in_another_group() -> Call:
    return partial(dist.all_reduce, _few(), group=dist.new_group())


def _ddp_backward() -> Call:
    model = DistributedDataParallel(_model(), bucket_cap_mb=0.5)

    def step() -> None:
        model(torch.rand(4, 256)).sum().backward()

    step()  # the first one arranges the buckets
    return step


def _fsdp() -> Any:
    from torch.distributed.fsdp import fully_shard

    model = _model()
    for layer in model:
        fully_shard(layer)
    return fully_shard(model)


def _fsdp_backward() -> Call:
    loss = _fsdp()(torch.rand(4, 256)).sum()
    return partial(loss.backward)


def _new_group_while_connecting() -> Call:
    """The lost rank has published its address, and connects to no other rank."""
    if dist.get_rank() == LOST:
        published = threading.Event()

        def wait(*_: object) -> None:
            published.set()
            threading.Event().wait()

        RoundStore.wait = wait  # type: ignore[assignment, method-assign]
        threading.Thread(target=dist.new_group, daemon=True).start()
        published.wait()
    return partial(dist.new_group)


# All ranks prepare a call. All but the lost one then begin it.
GROUPS: dict[str, Callable[[], Call]] = {
    "`new_group`, before the lost rank has called it": lambda: dist.new_group,
    "`new_group`, while the lost rank connects": _new_group_while_connecting,
}
CALLS: dict[str, Callable[[], Call]] = {
    "`all_reduce`": lambda: partial(dist.all_reduce, _few()),
    "`all_reduce` of 64 MB": lambda: partial(dist.all_reduce, torch.zeros(2**24)),
    "`all_reduce(async_op=True)`, `wait`": lambda: lambda: dist.all_reduce(_few(), async_op=True).wait(),
    "`all_reduce` in a group of `new_group`": _in_another_group,
    "`all_gather`": lambda: partial(dist.all_gather, _for_all(), _few()),
    "`all_gather_object`": lambda: partial(dist.all_gather_object, [None] * RANKS, "text"),
    "`reduce_scatter`": lambda: partial(dist.reduce_scatter, _few(), _for_all()),
    "`all_to_all_single`": lambda: partial(dist.all_to_all_single, _few(), _few()),
    "`broadcast` from the lost rank": lambda: partial(dist.broadcast, _few(), LOST),
    "`barrier`": lambda: dist.barrier,
    "`monitored_barrier`": lambda: dist.monitored_barrier,
    "`recv` from the lost rank": lambda: partial(dist.recv, _few(), LOST),
    "`recv` from any rank": lambda: partial(dist.recv, _few()),
    "DDP, backward pass": _ddp_backward,
    "FSDP2, forward pass": lambda: partial(_fsdp(), torch.rand(4, 256)),
    "FSDP2, backward pass": _fsdp_backward,
    **GROUPS,
}
