"""Copy from a GPU on which the training may wait in a collective for ever."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from rdzv.state.errors import Refused

GPU_S = 3.0  # for the kernels of the last update


@contextmanager
def beside_training(device: int | None, update: torch.cuda.Event | None) -> Iterator[None]:
    """Use a new stream once the update is complete, because that of the training may wait in a collective for ever.

    Only copies may run on it: CUDA loads a kernel at its first use, and may wait for all streams then. Raises Refused.
    """
    if device is None:
        yield
        return
    with torch.cuda.device(device), torch.cuda.stream(torch.cuda.Stream(device)):
        until = time.monotonic() + GPU_S
        while update is not None and not update.query():
            if time.monotonic() > until:
                raise Refused("the GPU has not finished the optimizer's step")
            time.sleep(0.005)
        yield
