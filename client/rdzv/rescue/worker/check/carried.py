"""Record which carried tensors a step changes, apart from those of its optimizers.

An average of the weights feeds no step, so no loss shows that it has stopped. Only the fact of a change is compared for
most tensors, because they may hold times. An *average* is an untrained parameter, or a matrix with the shape of a
weight. The values of a few averages are compared too.
"""

from __future__ import annotations

import functools
import re
import weakref
import zlib
from collections.abc import Collection, Container, Iterable, Mapping
from itertools import chain, islice, zip_longest
from typing import Any

import torch
from torch import Tensor

from rdzv.rehearsal.sketches import Kernels, Sketch, is_same, rounding_gap
from rdzv.rescue.observer import GraphPart, Watch
from rdzv.rescue.worker.check.samples import Sampler, Samples
from rdzv.state import shards, tensors

NAMED_MAX = 64  # tensors that existed before the step's epoch. Each object gets an equal share
NEW_MAX = 8  # others, whose views each step makes again
CHANGED = 1  # a sampled element is another
WRITTEN = 2  # torch has counted a write, or the tensor has moved
_BELOW_OBJECT = re.compile(r"(\.\d.*|\[\d+\][^.]*|\.[^.]*)$")


class Changes:
    """What has happened to the carried tensors in one step."""

    def __init__(self, averages: Mapping[str, torch.dtype]) -> None:
        self.periods: list[tuple[Samples, Samples]] = []
        self.averages = averages
        self.ignored: set[str] = set()

    def record_event(self) -> Any:
        """Return an event of the GPU after which the other methods may be called. None: they may be called now."""
        is_on_gpu = any(samples.is_on_gpu for period in self.periods for samples in period)
        return torch.cuda.current_stream().record_event() if is_on_gpu else None

    def stored(self) -> dict[str, Any]:
        """Return the `StepRecord.changes`."""
        changed = {name: flags for name, flags in self._flags.items() if flags & CHANGED}
        last = self.periods[-1][1].elements
        some = tensors.spread([name for name in changed if name in self.averages and name in last])
        return {
            "changed": " ".join(map(_short, changed)),
            "flags": bytes(changed.values()).hex(),
            "values": {_short(name): last[name].hex() for name in some},
        }

    def frozen(self, earlier: Mapping[str, Any], *, is_exact: bool, is_replay: bool) -> list[str]:
        """Return the tensors that an earlier run of the step has changed, and that this one has not touched.

        Without `is_exact`, the step has had slightly other values, so single updates may round to nothing. Then only
        a whole object counts. A replay begins with the results of the step, so only counted writes are expected again.
        """
        wanted = CHANGED | WRITTEN if is_replay else CHANGED
        before = dict(zip(earlier["changed"].split(), bytes.fromhex(earlier["flags"]), strict=True))
        expected = [name for name in self._flags if before.get(_short(name), 0) & wanted == wanted]
        alive = set() if is_exact else {self._object_of(name) for name in expected if self._flags[name]}
        return [name for name in expected if not self._flags[name] and self._object_of(name) not in alive]

    def with_other_values(self, earlier: Mapping[str, Any], kernels: Kernels) -> list[str]:
        """Return the averages that differ from an earlier run of the step by more than rounding."""
        last = self.periods[-1][1].elements
        before = {}
        now = {}
        for name, dtype in self.averages.items():
            content = bytes.fromhex(earlier["values"].get(_short(name), ""))
            if name in last and len(content) == len(last[name]):
                before[name] = _sketch(content, dtype)
                now[name] = _sketch(last[name], dtype)
        if rounding_gap(before, now, kernels) is not None:
            return []
        return [name for name in now if not is_same(before[name], now[name])]

    @functools.cached_property
    def _flags(self) -> dict[str, int]:
        found: dict[str, int] = {}
        for before, after in self.periods:
            old = before.elements
            for name, sample in after.elements.items():
                if name in old and name not in self.ignored:
                    flags = CHANGED if sample != old[name] else 0
                    if before.stamps[name] != after.stamps[name]:
                        flags |= WRITTEN
                    found[name] = found.get(name, 0) | flags
        return found

    def _object_of(self, name: str) -> tuple[str, bool]:
        return _stem(name), name in self.averages


class CarriedTensors:
    """Follows the carried tensors of one training. Only the training thread calls it."""

    def __init__(self, graph: Watch, *, only_averages: bool) -> None:
        self._graph = graph
        self._only_averages = only_averages
        self._chosen_at = -1  # `TensorWatch.changes`
        self._sampler = Sampler({})
        self._weights: dict[torch.Size, list[Tensor]] = {}  # the trained ones by their shapes
        self._averages: dict[str, torch.dtype] = {}
        self._last: Samples | None = None
        self._last_new: dict[str, weakref.ref[Tensor]] = {}
        self._changes: Changes | None = None

    def look(self, trained: Collection[str], *, counts: bool) -> None:
        """Read the tensors. `counts`: the changes since the last call belong to the present step."""
        if self._chosen_at != self._graph.tensors.changes:
            self._choose(trained)
        new = self._new_tensors()
        samples = self._sampler.take(new) if new or self._sampler.tensors else None
        if counts and samples is not None and self._last is not None:
            averages = self._averages | {key: tensor.dtype for key, tensor in new.items() if self._is_average(tensor)}
            self._changes = self._changes or Changes(averages)
            self._changes.periods.append((self._last, samples))
            self._changes.ignored.update(key for key, old in self._last_new.items() if old() is not new.get(key))
        self._last = samples
        self._last_new = {key: weakref.ref(tensor) for key, tensor in new.items()}

    def skip(self) -> None:
        """Call this in the place of a `look` if the graph has not been captured."""
        self._last = None

    def take(self) -> Changes | None:
        """Return the changes that have counted since the last call. None: no tensor was compared."""
        found = self._changes
        self._changes = None
        return found

    def copies_of_weights(self) -> set[str]:
        """Return the tensors that equal a trained weight, so that another update need not change them. This waits."""
        copies = set()
        read = functools.cache(lambda shape, dtype: {_sample_as(it, dtype) for it in self._weights.get(shape, ())})
        for name, tensor in {**self._sampler.tensors, **self._new_tensors()}.items():
            if _sample_as(tensor, tensor.dtype) in read(tensor.shape, tensor.dtype):
                copies.add(name)
        return copies

    def _choose(self, trained: Collection[str]) -> None:
        watch = self._graph.tensors
        self._chosen_at = watch.changes
        self._weights = {}
        others = {}
        for name, tensor in (watch.large | watch.small).items():
            if not tensors.is_plain(local := shards.local_of(tensor)):
                continue
            if name in trained:
                self._weights.setdefault(local.shape, []).append(local)
            else:
                others[name] = local
        self._averages = {name: tensor.dtype for name, tensor in others.items() if self._is_average(tensor)}
        names = _some_of_each(self._averages if self._only_averages else others, self._averages)
        self._sampler = Sampler({name: others[name] for name in names})

    def _new_tensors(self) -> dict[str, Tensor]:
        found = islice(self._graph.section(GraphPart.OBJECTS).new_tensors().items(), NAMED_MAX)
        is_wanted = self._is_average if self._only_averages else Tensor.dim
        return dict(islice(((key, tensor) for key, tensor in found if is_wanted(tensor)), NEW_MAX))

    def _is_average(self, tensor: Tensor) -> bool:
        is_like_weight = type(tensor) is torch.nn.Parameter or (tensor.ndim > 1 and tensor.shape in self._weights)
        return is_like_weight and tensor.is_floating_point()


def _stem(name: str) -> str:
    """Return a name without the index of a layer or an item, and without all that follows."""
    return _BELOW_OBJECT.sub("", name, count=1)


def _some_of_each(names: Iterable[str], averages: Container[str]) -> list[str]:
    """Choose from all objects by turns. A process that carries a few more tensors makes almost the same choice."""
    objects: dict[tuple[str, bool], list[str]] = {}
    for name in sorted(names, key=_short):
        objects.setdefault((_stem(name), name in averages), []).append(name)
    by_turns = chain.from_iterable(zip_longest(*objects.values()))
    return list(islice(filter(None, by_turns), NAMED_MAX))


def _short(name: str) -> str:
    return f"{zlib.crc32(name.encode(errors='replace')):x}"


def _sketch(content: bytes, dtype: torch.dtype) -> Sketch:
    return Sketch("tensor", content.hex(), tuple(tensors.from_bytes(content, dtype, (-1,)).double().tolist()))


def _sample_as(tensor: Tensor, dtype: torch.dtype) -> bytes:
    return tensors.bytes_of(tensors.sample(tensor).to(dtype)) if tensors.is_readable(tensor) else b""
