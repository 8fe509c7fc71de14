"""Read a few elements and the stamp of each of many tensors, without waiting for a GPU."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from functools import cached_property
from itertools import accumulate, pairwise
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor

from rdzv.compat import torch_private
from rdzv.state import tensors

_WORDS: dict[int, Any] = {1: "B", 2: "H", 4: "I", 8: "Q"}  # by the bytes of an element
_NBYTES = attrgetter("nbytes")


class Samples:
    """The state of some tensors at one moment. It does not keep them alive."""

    def __init__(self, stamps: dict[str, Any], windows: Mapping[str, memoryview], views: Mapping[str, Tensor]) -> None:
        self.stamps = stamps
        self.is_on_gpu = False
        self._of_host = dict(zip(windows, map(memoryview.tobytes, windows.values()), strict=True))
        self._copies: list[tuple[list[str], list[int], Tensor]] = []  # the names, their bytes, and all elements
        kinds: dict[tuple[torch.dtype, bool], dict[str, Tensor]] = defaultdict(dict)
        for name, view in views.items():
            kinds[view.dtype, view.is_cuda][name] = view
        for alike in kinds.values():
            joined = torch.cat(list(alike.values()))
            self.is_on_gpu |= joined.is_cuda
            self._copies.append((list(alike), list(map(_NBYTES, alike.values())), joined.to("cpu", non_blocking=True)))

    @cached_property
    def elements(self) -> dict[str, bytes]:
        """The samples by name. With `is_on_gpu`, read this only after the stream has passed the copies."""
        found = self._of_host
        for names, sizes, joined in self._copies:
            content = tensors.bytes_of(joined)
            bounds = pairwise(accumulate(sizes, initial=0))
            found |= {name: content[start:end] for name, (start, end) in zip(names, bounds, strict=True)}
        return found


class Sampler:
    """Takes the `Samples` of the same plain tensors in each step. It keeps the views of those that do not move."""

    def __init__(self, found: Mapping[str, Tensor]) -> None:
        self.tensors = found
        self._places = self._read_places()
        self._windows, self._views = _views_of(found)
        self._moving: dict[str, Tensor] = {}

    def take(self, more: Mapping[str, Tensor]) -> Samples:
        """Return the samples of its tensors, and of `more`."""
        if (places := self._read_places()) != self._places:
            for name, before, now in zip(self.tensors, self._places, places, strict=True):
                if before != now:
                    self._moving[name] = self.tensors[name]
                    self._windows.pop(name, None)
                    self._views.pop(name, None)
            self._places = places
        windows, views = _views_of({**self._moving, **more})
        found = {**self.tensors, **more}
        stamps = zip(*torch_private.stamps(list(found.values())), strict=True)
        return Samples(dict(zip(found, stamps, strict=True)), self._windows | windows, self._views | views)

    def _read_places(self) -> list[tuple[int, int]]:
        found = self.tensors.values()
        return list(zip(map(Tensor.data_ptr, found), map(_NBYTES, found), strict=True))


def _views_of(found: Mapping[str, Tensor]) -> tuple[dict[str, memoryview], dict[str, Tensor]]:
    """Return views of the samples that can be read without torch, and of the others. Other devices are left out."""
    windows = {}
    views = {}
    for name, tensor in found.items():
        if not (tensors.is_readable(tensor) and tensor.numel()):
            continue
        if tensor.is_cpu and tensor.is_contiguous() and tensor.element_size() in _WORDS:
            _, (step,) = tensors.spacing(tensor.numel(), tensors.SAMPLE)
            windows[name] = tensors.memory_of(tensor).cast("B").cast(_WORDS[tensor.element_size()])[::step]
        elif tensor.is_cpu or (tensor.is_cuda and tensor.get_device() == torch.cuda.current_device()):
            views[name] = tensors.sample(tensor)
    return windows, views
