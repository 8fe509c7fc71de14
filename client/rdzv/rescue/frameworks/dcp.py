"""The state of `torch.distributed.checkpoint.save` in a rescue point, and its snapshot in `load`. Private."""

from __future__ import annotations

import io
import operator
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch import Tensor
from torch.distributed.checkpoint import metadata
from torch.distributed.checkpoint.planner import LoadItemType
from torch.optim.optimizer import register_optimizer_step_pre_hook

from rdzv.compat import frames, patching, torch_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker.drivers.script_checkpoint.continuation import PointCounters, position_in
from rdzv.rescue.worker.drivers.script_checkpoint.offer import Offer, packed, unpacked
from rdzv.rescue.worker.identity import fingerprints
from rdzv.rescue.worker.replica_groups import replicas_of
from rdzv.rescue.worker.stores.slots.finding import POLL_S, Resumed
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.tensor_keys import WEIGHT
from rdzv.state import exchange, shards, tensors
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange, RankStates
from rdzv.state.shards import locals_of

NAME = "dcp"
_NO_POSITION = ("last_epoch", "num_batches_tracked", *torch_private.COUNTERS)  # no script resumes by these


class _Flat(ShardTensors):
    """The values of a state, by the keys that its checkpoint has."""

    def __init__(self, state: Mapping[str, Any]) -> None:
        super().__init__(is_portable=True)
        self.take(state)

    def take(self, state: Mapping[str, Any]) -> None:
        planner = dcp.DefaultSavePlanner()
        with _keeping_optimizers_empty():
            content = {key: it.state_dict() if hasattr(it, "state_dict") else it for key, it in state.items()}
        planner.set_up_planner(content)
        self.paths = {key: list(it) for key, it in planner.mappings.items()}
        self.weights = {key: it for key, it in planner.state_dict.items() if _is_large(it)}
        self.others = {key: it for key, it in planner.state_dict.items() if key not in self.weights}
        self.found = {(key, WEIGHT): it for key, it in self.weights.items()}

    def check(self) -> None:
        if not any(map(shards.is_distributed, self.weights.values())):
            raise Refused("the dictionary of rdzv.rescue_point() has no DTensor: give it the values by name")
        super().check()

    def identity(self) -> bytes:
        """Only ranks of HSDP are replicas, and only if they have the same keys. A data loader has one for each rank."""
        found = filter(shards.is_distributed, self.weights.values())
        if not all(shards.is_chunk(it) and it.device_mesh.size() == exchange.size() for it in found):
            return str(exchange.rank()).encode()
        regions = {key: shards.shard_of(key, it).region for key, it in self.weights.items()}
        return fingerprints.digest((regions, sorted(self.others))).encode()


@contextmanager
def _keeping_optimizers_empty() -> Iterator[None]:
    """`get_state_dict()` gives an optimizer that has no state one step. Adam would count it in all later ones."""
    empty: list[torch.optim.Optimizer] = []
    hook = register_optimizer_step_pre_hook(lambda it, *_: None if it.state else empty.append(it))
    try:
        yield
    finally:
        hook.remove()
        for it in empty:
            it.state.clear()


def _is_large(value: object) -> bool:
    return isinstance(value, Tensor) and not (tensors.is_plain(value) and tensors.is_small(value))


class OfDcp:
    """A `ShardedFormat` of rdzv.rescue.worker.drivers.script_checkpoint.sharded."""

    name = NAME
    files = r"__\d+(_\d+\.distcp|\.metadata(\.tmp)?)"

    def __init__(self, state: Mapping[str, Any]) -> None:
        self._state, self._keys = state, set(state)
        self._reads = 0
        self._position: object = None

    def is_of(self, state: Any) -> bool:
        return isinstance(state, Mapping) and state.keys() == self._keys

    def begin(self, stack: ExitStack, before_update: Callable[[], None]) -> ShardTensors:
        self._flat = _Flat(self._state)
        del self._state
        return self._flat

    def compare(self, ranks: Exchange) -> None:
        self._flat.check()
        self._flat.replicas = ranks.judged(self._flat.identity(), replicas_of)

    def counters(self, state: Any) -> PointCounters:
        return position_in(state)

    def read(self, state: Any, target: Path) -> None:
        self._flat.take(state)
        self._reads += 1
        if self._reads <= 2:  # a script that knows only its epoch would leave out the rest of it
            before, self._position = self._position, (target, self._integers())
            if before == self._position:
                raise Refused("no value of rdzv.rescue_point() counts its steps, so it could not resume at one")

    def rank_state(self, with_buffers: bool) -> dict[str, Any]:
        return {}

    def small(self, ranks: RankStates) -> dict[str, Any]:
        return {"paths": self._flat.paths, "values": packed(self._flat.others)}

    def save(self, state: Any, path: Path) -> None:
        while _is_saving():  # that save would go on in the new folder, and may use the same process group
            time.sleep(POLL_S)
        try:
            dcp.save(dict(state), checkpoint_id=path)
        except dcp.CheckpointException as error:  # on all ranks
            raise Refused(str(next(iter(error.failures.values()))[0])) from None

    def _integers(self) -> list[int]:
        found = []
        for key, value in self._flat.others.items():
            if not key.endswith(_NO_POSITION):
                with suppress(TypeError, RuntimeError):
                    found.append(hash(value) if isinstance(value, bytes) else operator.index(value))
        return found


def _is_saving() -> bool:
    """Return whether another thread is in torch.distributed.checkpoint, as after `async_save`."""
    stacks = (frames.stack(it) for of, it in frames.of_threads().items() if of != threading.get_ident())
    return any(frames.module_of(frame, "").startswith(dcp.__name__) for it in stacks for frame in it)


class _SnapshotReader:
    """Reads a snapshot as a `FileSystemReader` reads a folder."""

    def __init__(self, snapshot: Resumed) -> None:
        self._images = list(snapshot.images())
        self._paths: dict[str, tuple[Any, ...]] = {}
        self._values: dict[str, Any] = {}
        for image in (*self._images, snapshot.own):  # the last one counts
            small = image.small()
            self._paths |= {key: tuple(it) for key, it in small["paths"].items()}
            self._values |= unpacked(small["values"])
        self._chunks: dict[str, dict[tuple[int, ...], Tensor]] = {
            key: {(0,) * it.ndim: it} for key, it in self._values.items() if isinstance(it, Tensor)
        }
        self._shapes = {key: self._values[key].shape for key in self._chunks}
        # Only the chunks that this rank reads are fetched from other nodes.
        self._readers: dict[tuple[str, tuple[int, ...]], Callable[[], Tensor]] = {}
        for image in self._images:
            for key, entry in image.table.items():
                self._shapes[entry.name], chunks = entry.whole, self._chunks.setdefault(entry.name, {})
                if (found := image.outline(key)).numel() or not chunks:
                    chunks[tuple(entry.begin)] = found
                    self._readers[entry.name, tuple(entry.begin)] = partial(image.tensor, key)

    def metadata(self) -> metadata.Metadata:
        found: dict[str, Any] = {key: metadata.BytesStorageMetadata() for key in self._values}
        for key, chunks in self._chunks.items():
            places = [metadata.ChunkStorageMetadata(torch.Size(at), it.shape) for at, it in chunks.items()]
            kind = metadata.TensorProperties(next(iter(chunks.values())).dtype)
            found[key] = metadata.TensorStorageMetadata(kind, torch.Size(self._shapes[key]), places)
        return metadata.Metadata(found, planner_data=self._paths, storage_data={})

    def read(self, plan: Any, planner: Any) -> torch.futures.Future[None]:
        """Raises RuntimeError. torch itself leaves the elements that no chunk has as they are."""
        filled: Counter[str] = Counter()
        for item in plan.items:
            key = item.storage_index.fqn
            if item.type is LoadItemType.BYTE_IO:
                planner.load_bytes(item, io.BytesIO(packed(self._values[key])))
                continue
            begin = tuple(item.storage_index.offset)
            read = self._readers.get((key, begin))
            chunk = self._chunks[key][begin] if read is None else read()
            cuts = tuple(slice(at, at + count) for at, count in zip(item.storage_offsets, item.lengths, strict=True))
            target = planner.resolve_tensor(item).detach()
            target.copy_(chunk[cuts])
            planner.commit_tensor(item, target)
            filled[item.dest_index.fqn] += target.numel()
        for key, it in getattr(planner, "state_dict", {}).items():
            if key in self._chunks and isinstance(it, Tensor) and filled[key] < locals_of([it])[0].numel():
                raise RuntimeError(f"rdzv: {key} is sharded in another way than in the snapshot")
        done: torch.futures.Future[None] = torch.futures.Future()
        done.set_result(None)
        return done


def serve(offer: Offer) -> None:
    """Let `dcp.load` of the offer's path read the snapshot."""
    readers: list[_SnapshotReader] = []

    def reader_for(stock_reader: Any) -> _SnapshotReader | None:
        if (snapshot := offer.take(stock_reader.path)) is not None and not readers:
            readers.append(_SnapshotReader(snapshot))
        return None if snapshot is None else readers[0]

    def read_metadata(stock: Callable[..., Any], reader: Any, *args: Any, **named: Any) -> Any:
        return stock(reader, *args, **named) if (ours := reader_for(reader)) is None else ours.metadata()

    def read_data(stock: Callable[..., Any], reader: Any, plan: Any, planner: Any) -> Any:
        return stock(reader, plan, planner) if (ours := reader_for(reader)) is None else ours.read(plan, planner)

    offer.stack.enter_context(patching.wrap(dcp.FileSystemReader, "read_metadata", read_metadata))
    offer.stack.enter_context(patching.wrap(dcp.FileSystemReader, "read_data", read_data))
