"""Copy a rank's tensors into a slot, beside the next forward and backward pass.

Only the optimizer should change these tensors, and it waits for the copy. A hook may change them too, and even put
them back. So the copy counts only if their stamps are the same afterwards, and if samples from before the copy are
equal to those in the slot and to those of the tensors afterwards. That includes changes through `.data`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import cache
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from rdzv.compat import torch_private
from rdzv.rescue.storage.core.label import Label
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker.stores.gpu import HIGH_PRIORITY
from rdzv.rescue.worker.stores.slots import chunks, gathered, image, mapped
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.samples import Views, by_kind
from rdzv.rescue.worker.stores.slots.stamps import StampedTensors, Stamps
from rdzv.rescue.worker.stores.slots.tail import Tail, TailWriter
from rdzv.rescue.worker.tensor_keys import Key, sampled
from rdzv.state import clock
from rdzv.state.changes import ProbedElements
from rdzv.state.shards import locals_of


class Layout:
    """The views of one set of tensors. Making them takes much longer than a step can wait."""

    def __init__(self, found: Mapping[Key, Tensor]) -> None:
        self.table, self.table_at = image.table_of(found)
        self.encoded = json.dumps(self.table).encode()
        self.sources = [local.data for local in locals_of(found.values())]  # these keep their addresses from reuse
        self._keys = list(found)
        self._addresses = list(map(Tensor.data_ptr, self.sources))
        self.writes = gathered.writes_of(self.sources, self.table_at)
        self.kinds = [] if self.writes else by_kind(self.sources, range(len(self.sources)))  # that torch copies
        self.sampled = list(map({key: at for at, key in enumerate(found)}.__getitem__, sampled(found)))
        self.samples = Views([self.sources[at] for at in self.sampled])

    def is_of(self, found: Mapping[Key, Tensor]) -> bool:
        addresses = list(map(Tensor.data_ptr, locals_of(found.values())))
        return self._addresses == addresses and self._keys == list(found)


@dataclass(frozen=True, kw_only=True)
class Mark:
    """The tensors at the end of a step."""

    layout: Layout
    found: StampedTensors
    stamps: Stamps
    samples: list[ProbedElements]
    on_gpu: torch.cuda.Event | None

    def is_unchanged(self) -> bool:
        return self.stamps == self.found.read() and self.layout.samples.have(self.samples)


class _Targets:
    """The places of a layout's tensors in one slot."""

    def __init__(self, slot: mapped.MappedSlot, layout: Layout, *, is_from_gpu: bool) -> None:
        self.layout = layout
        self.tail = TailWriter(slot.fd, layout.encoded)
        views = _views_of(slot.memory, layout, set(layout.sampled).union(*layout.kinds))
        self.samples = Views([views[at] for at in layout.sampled], layout.samples)
        self.chunks: list[chunks.Chunk] = []
        limit = min(chunks.BYTES_MAX, layout.table_at // chunks.GPU_CHUNKS_MIN) if is_from_gpu else chunks.BYTES_MAX
        for kind in layout.kinds:
            pairs = [(views[at], layout.sources[at]) for at in kind]
            if is_from_gpu:
                pairs = [part for pair in pairs for part in chunks.within_pins(*pair, mapped.PIECE_BYTES)]
            self.chunks += chunks.of(pairs, limit)


def _views_of(memory: Tensor, layout: Layout, places: set[int]) -> dict[int, Tensor]:
    """Return the targets of these tensors, with one operation of torch for each."""
    memory_as = cache(memory.view)
    strides_of = cache(lambda shape: torch.empty(shape, device="meta").stride())
    views = {}
    for at in places:
        entry = layout.table[at]
        dtype = layout.sources[at].dtype
        views[at] = memory_as(dtype).as_strided(entry.shape, strides_of(entry.shape), entry.at // dtype.itemsize)
    return views


class Copier:
    """The training thread calls `mark`, and another one `copy`."""

    def __init__(self, parts: ShardTensors) -> None:
        self._parts = parts
        self._layout: Layout | None = None
        self._stamped = StampedTensors({})
        self._addresses: list[int] | None = None  # of those, when they last had the layout
        self._targets = WeakKeyDictionary[mapped.MappedSlot, _Targets]()
        self._copied_bytes = 0  # of the last shard
        device = next((it.device for it in locals_of(parts.found.values()) if it.is_cuda), None)
        self.slots = mapped.MappedSlots(None if device is None else device.index)
        self._stream = None if device is None else torch.cuda.Stream(device, priority=HIGH_PRIORITY)

    def mark(self) -> Mark:
        """Raises Refused."""
        found = self._parts.found
        if not self._stamped.are(found):
            self._stamped = StampedTensors(found)
            self._addresses = None
        try:
            stamps = self._stamped.read()
        except RuntimeError:  # one has no address
            self._parts.check()
            raise
        if self._layout is None or (stamps.addresses != self._addresses and not self._layout.is_of(found)):
            self._parts.check()
            self._layout = Layout(found)
        self._addresses = stamps.addresses
        samples = self._layout.samples.copy()
        event = None if self._stream is None else torch.cuda.current_stream(self._stream.device).record_event()
        return Mark(layout=self._layout, found=self._stamped, stamps=stamps, samples=samples, on_gpu=event)

    def copy(self, mark: Mark, tail: Tail, slot: Slot, label: Label) -> Label | None:
        """Fill a slot, and return its label. None: the tensors have changed, or the slots have given way. Raises
        Refused and OSError."""
        layout = mark.layout
        slot.erase()
        with self.slots.lock, self.beside_training(mark), torch.no_grad():
            if self.slots.have_given_way:
                return None
            self._parts.verify()
            target = self.slots.get(slot, layout.table_at)
            self._copied_bytes = layout.table_at
            with target.lock:
                if not self._fill(target, slot, mark):
                    return None
            label = self._targets[target].tail.write(label, layout.table_at, tail)
            if not self._parts.is_odd:
                slot.commit(label)
        return label

    def prepare(self, slots: Sequence[Slot] = ()) -> None:
        """Begin to pin the slots that have had a copy, and to prepare these for one. A small shard needs no start."""
        self.slots.prepare(slots if self._copied_bytes > mapped.PIECE_BYTES else (), self._copied_bytes)

    def release(self, slots: Sequence[Slot] = ()) -> None:
        """Let go of the tensors, and give the memory of these slots back to the node."""
        self._layout = None
        self._stamped = StampedTensors({})
        self._copied_bytes = 0
        self.slots.unmap()
        self._targets.clear()
        self.slots.release(slots)

    def _fill(self, target: mapped.MappedSlot, slot: Slot, mark: Mark) -> bool:
        """Return whether the slot has got the tensors as they were marked."""
        while not target.is_allocated:
            if self.slots.have_given_way:
                return False
            target.allocate_piece()
        layout = mark.layout
        targets = self._targets.get(target)
        if targets is None or targets.layout is not layout:
            targets = self._targets[target] = _Targets(target, layout, is_from_gpu=self._stream is not None)
        is_written = all(write.into(slot.fd) and not self.slots.have_given_way for write in layout.writes)
        is_copied = is_written and all(map(self._copies, targets.chunks))
        return is_copied and targets.samples.have(mark.samples) and mark.is_unchanged()

    def _copies(self, chunk: chunks.Chunk) -> bool:
        """Copy a chunk, and return whether to go on."""
        if self._stream is None:
            torch_private.copy_all(*chunk)
        else:
            with clock.waiting():  # a copy into a slot that is not pinned yet waits too
                torch_private.copy_all(*chunk)
                self._stream.synchronize()
        return not self.slots.have_given_way

    def beside_training(self, mark: Mark) -> AbstractContextManager[object]:
        """Use the stream of the copies, which waits for the GPU's work until `mark` and for no later one."""
        if self._stream is None:
            return nullcontext()
        mapped.enter_gpu(self._stream.device.index)
        self._stream.wait_event(mark.on_gpu)
        context: AbstractContextManager[object] = torch.cuda.stream(self._stream)
        return context
