"""Send the tensors in nested values from one worker to others: first the structure, then one tensor after another.

Pickled as a whole, they would need three times as long and their size again in memory.
"""

from __future__ import annotations

import math
import pickle
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

import torch
import torch.distributed as dist

from rdzv.inprocess.errors import RoundBroken
from rdzv.state.nccl import confirm_collectives
from rdzv.state.shards import is_distributed
from rdzv.state.tensors import has_own_elements
from rdzv.state.values import empty_like

PENDING_BYTES = 64 << 20  # sent at the same time; workers that keep their own state need as much memory
# Smaller tensors are sent together in messages of this size, because a model can have tens of thousands.
MESSAGE_BYTES = 4 << 20
DIRECT_BYTES = 128 << 10  # a larger tensor has its own message, which is faster than copying it into another one
POLL_S = 0.0005
CLOSED_S = 0.5  # this long after the end of the round, all connections are closed, and nothing more is received
SMALL = 16  # a tensor of this many elements on the CPU, like the step of an optimizer, is sent with the structure

Path: TypeAlias = tuple[object, ...]  # the keys and indices that lead to a tensor
Tensors: TypeAlias = dict[Path, torch.Tensor]


@dataclass(frozen=True, slots=True)
class _Hole:
    """Stands for a tensor in a structure."""

    path: Path
    shape: tuple[int, ...]
    dtype: torch.dtype
    device: str  # its type

    @property
    def size(self) -> int:
        """Return the number of bytes."""
        return math.prod(self.shape) * int(self.dtype.itemsize)


@dataclass(frozen=True, slots=True)
class _Small:
    """A tensor in a structure. (pickle would call torch.load, which a new worker has not imported yet.)"""

    content: bytes
    shape: tuple[int, ...]
    dtype: torch.dtype

    @classmethod
    def of(cls, tensor: torch.Tensor) -> _Small:
        return cls(bytes(as_bytes(tensor.detach()).tolist()), tuple(tensor.shape), tensor.dtype)

    def tensor(self) -> torch.Tensor:
        # The script may have set another default device.
        content = torch.tensor(list(self.content), dtype=torch.uint8, device="cpu")
        return content.view(self.dtype).reshape(self.shape)


@dataclass(frozen=True, slots=True)
class _ShardedHole:
    """Stands for a tensor of which each worker has a part."""

    path: Path


@dataclass(frozen=True, slots=True)
class _Mapping:
    """Stands for a dictionary of another type than dict, like a Counter."""

    empty: dict[Any, Any]
    parts: dict[Any, Any]


def split(value: Any, tensors: Tensors, sharded: Tensors | None = None, path: Path = ()) -> Any:
    """Return the structure of a value, with its tensors added to `tensors`, or to `sharded` if they are DTensors.
    Raises TypeError for a DTensor if `sharded` is None."""
    if is_distributed(value):
        if sharded is None:
            raise TypeError(f"{name_of(path)} is sharded (a DTensor): give it to state.load() in each iteration")
        sharded[path] = value
        return _ShardedHole(path)
    if isinstance(value, torch.Tensor) and not _is_one_block(value):
        return value.detach().clone()
    if isinstance(value, torch.Tensor):
        if value.device.type == "cpu" and value.numel() <= SMALL:
            return _Small.of(value)
        tensors[path] = value.detach()
        return _Hole(path, tuple(value.shape), value.dtype, value.device.type)
    if isinstance(value, dict):
        parts = {name: split(part, tensors, sharded, (*path, name)) for name, part in value.items()}
        return parts if type(value) is dict else _Mapping(empty_like(value), parts)
    if type(value) in (list, tuple):
        return type(value)(split(part, tensors, sharded, (*path, index)) for index, part in enumerate(value))
    return value


def _is_one_block(tensor: torch.Tensor) -> bool:
    """Return whether the elements are in one block of memory. Some subclasses consist of several tensors."""
    is_plain = tensor.layout is torch.strided and not tensor.is_quantized and not tensor.is_meta
    return is_plain and not hasattr(tensor, "__tensor_flatten__")


def as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Return the elements as bytes, because gloo knows only some types. If the tensor is contiguous, this is the same
    memory."""
    return tensor.contiguous().reshape(-1).view(torch.uint8)


def name_of(path: Path) -> str:
    """Return a path as text, like model.0.weight."""
    return ".".join(map(str, path))


def fill(structure: Any, tensors: Tensors) -> Any:
    """Return the value of this structure."""
    if isinstance(structure, _Hole | _ShardedHole):
        return tensors[structure.path]
    if isinstance(structure, _Small):
        return structure.tensor()
    if isinstance(structure, dict):
        return {name: fill(part, tensors) for name, part in structure.items()}
    if isinstance(structure, _Mapping):
        filled = empty_like(structure.empty)
        filled.update(fill(structure.parts, tensors))
        return filled
    if type(structure) in (list, tuple):
        return type(structure)(fill(part, tensors) for part in structure)
    return structure


@dataclass(frozen=True, slots=True)
class Route:
    """How messages reach other workers."""

    source: int  # the rank that sends them
    device: torch.device  # where the group's tensors must be
    check: Callable[[], None]  # raises an exception if the round is over
    receiver: int | None = None  # None: all other ranks
    direct_bytes: int = MESSAGE_BYTES  # see DIRECT_BYTES. All workers must use the same value

    @property
    def is_source(self) -> bool:
        return bool(dist.get_rank() == self.source)

    def send(self, content: torch.Tensor) -> Any:
        """Begin to send these bytes, or to receive them here."""
        if self.receiver is None:
            return dist.broadcast(content, src=self.source, async_op=True)
        call, peer = (dist.isend, self.receiver) if self.is_source else (dist.irecv, self.source)
        if not content.is_cuda:
            return call(content, peer)
        # In a batch, NCCL uses the communicator of the group and makes no new one.
        [work] = dist.batch_isend_irecv([dist.P2POp(call, content, peer)])
        return work

    def wait_for_all(self, works: Sequence[Any]) -> None:
        """Wait for results of `send`."""
        for work in works if self.receiver is None or self.device.type == "cuda" else [PendingMessages(works)]:
            self.wait(work)

    def wait(self, work: Any) -> None:
        """Return when everything has arrived. gloo can block for ever while it sends to a worker that has died, also if
        its connections are closed. The sender may be the only one with the state, so it does not wait for that."""
        over_since = math.inf
        while not work.is_completed():
            getattr(work, "pause", time.sleep)(POLL_S)
            try:
                self.check()
            except RoundBroken:
                over_since = min(over_since, time.monotonic())
                if time.monotonic() >= over_since + CLOSED_S:
                    raise
        work.wait()


class PendingMessages:
    """Messages between two workers, whose `is_completed` says nothing. A thread waits for them."""

    def __init__(self, works: Sequence[Any]) -> None:
        self._works = works
        self._error: RuntimeError | None = None
        self._thread = threading.Thread(target=self._run, name="rdzv-waiting", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            for work in self._works:
                work.wait()
        except RuntimeError as error:
            self._error = error

    def is_completed(self) -> bool:
        return not self._thread.is_alive()

    def pause(self, seconds: float) -> None:
        """Sleep, but not beyond the end of the messages."""
        self._thread.join(seconds)

    def wait(self) -> None:
        if self._error is not None:
            raise self._error


def send_structure(structure: Any, route: Route) -> Any:
    """Return the structure that the source has."""
    content = bytearray(pickle.dumps(structure) if route.is_source else b"")
    size = torch.tensor([len(content)], device="cpu").to(route.device).view(torch.uint8)
    route.wait_for_all([route.send(size)])
    confirm_collectives(route.check)
    if not route.is_source:
        content = bytearray(int(size.cpu().view(torch.int64)))
    on_cpu = torch.frombuffer(content, dtype=torch.uint8)
    message = on_cpu.to(route.device)
    route.wait_for_all([route.send(message)])
    if route.is_source:
        return structure
    on_cpu.copy_(message)
    confirm_collectives(route.check)
    return pickle.loads(content)


def send_tensors(structure: Any, own: Tensors, route: Route, *, keeps: bool) -> Tensors:
    """Send the tensors of a structure, except sharded ones, and return them if `keeps`. Other workers than the
    source receive them in `own`, as far as they fit, which needs no more memory."""
    received: Tensors = {}
    pending: deque[_Message] = deque()
    size = 0
    places = _without_shared_memory(own)
    for holes in _messages(_holes(structure), route.direct_bytes):
        tensors: list[torch.Tensor] = []
        if route.is_source:
            tensors = [own[hole.path] for hole in holes]
        elif keeps:
            tensors = [_place(hole, places, route.device) for hole in holes]
        if keeps:
            received.update(zip((hole.path for hole in holes), tensors, strict=True))
        pending.append(_Message(tensors, sum(hole.size for hole in holes), route))
        size += pending[-1].size
        if size > PENDING_BYTES:  # each wait has a fixed cost, and the other half keeps the connection busy
            older = []
            while size > PENDING_BYTES // 2:
                older.append(pending.popleft())
                size -= older[-1].size
            _finish(older, route)
            older.clear()
    _finish(pending, route)
    return received


def _finish(messages: Sequence[_Message], route: Route) -> None:
    route.wait_for_all([it.work for it in messages])
    for message in messages:
        message.unpack()


def _messages(holes: Iterable[_Hole], direct_bytes: int) -> Iterator[list[_Hole]]:
    """Yield the tensors of one message after the other."""
    message: list[_Hole] = []
    size = 0
    for hole in holes:
        if hole.size >= direct_bytes:
            yield [hole]
            continue
        if size + hole.size > MESSAGE_BYTES:
            yield message
            message, size = [], 0
        message.append(hole)
        size += hole.size
    if message:
        yield message


def _without_shared_memory(tensors: Tensors) -> Tensors:
    """Return the tensors that can be changed without a change of another one. A new worker may still have one tensor
    where the source has two, like the parameters and the best ones so far."""
    owners = Counter(tensor.untyped_storage().data_ptr() for tensor in tensors.values())
    return {
        path: tensor
        for path, tensor in tensors.items()
        if owners[tensor.untyped_storage().data_ptr()] == 1 and has_own_elements(tensor)
    }


def _holes(structure: Any) -> Iterator[_Hole]:
    if isinstance(structure, _Hole):
        yield structure
    elif isinstance(structure, _Mapping):
        yield from _holes(structure.parts)
    elif isinstance(structure, dict):
        yield from _holes(list(structure.values()))
    elif type(structure) in (list, tuple):
        for part in structure:
            yield from _holes(part)


def _place(hole: _Hole, own: Tensors, device: torch.device) -> torch.Tensor:
    """Return where this tensor is received."""
    mine = own.get(hole.path)
    if mine is not None and (tuple(mine.shape), mine.dtype, mine.device.type) == (hole.shape, hole.dtype, hole.device):
        return mine
    where = device if device.type == hole.device else torch.device(hole.device)
    return torch.empty(hole.shape, dtype=hole.dtype, device=where)


class _Message:
    """The message with some tensors: of one directly, if the group can do that, and otherwise of a copy."""

    def __init__(self, tensors: list[torch.Tensor], size: int, route: Route) -> None:
        """`tensors`: to send or to receive. Empty: this worker needs none of them."""
        self.size = size
        self._places = [] if route.is_source else tensors
        device = route.device
        if len(tensors) == 1 and tensors[0].is_contiguous() and device.type == tensors[0].device.type:
            self._sent, self._places = as_bytes(tensors[0]), []
        elif route.is_source:
            self._sent = torch.cat([as_bytes(tensor).to(device) for tensor in tensors])
        else:
            self._sent = torch.empty(size, dtype=torch.uint8, device=device)
        self.work = route.send(self._sent)

    def unpack(self) -> None:
        """Fill the tensors, after the message has arrived."""
        contents = self._sent.split([tensor.nbytes for tensor in self._places]) if self._places else ()
        for tensor, content in zip(self._places, contents, strict=True):
            # The copy begins at an address that is good for all types.
            tensor.copy_(content.clone().view(tensor.dtype).reshape(tensor.shape))
