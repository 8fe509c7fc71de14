"""The exchanges between the ranks of a training: the small state just before each update, and rare agreements.

So a worker that has made an update has all that a lost node knew of this step. An exchange encodes one value of each
rank, sends the bytes, and decodes them only when they are read.

`Exchange` uses the default group. It follows the all-reduce of the gradients on the same communicator, so its result
also proves that these are complete. It needs no other network, but all ranks must make the same steps.
rdzv.rescue.worker.drivers.loop.channel and rdzv.inprocess.channel have their own groups, for ranks that make different
ones.

A job of up to SMALL_JOB ranks all-gathers everything. In a larger one, the work of a rank does not grow with the job:
it takes part in all-reduces of a few numbers, swaps its state with a few *peers*, and leaves the rest to rank 0.
"""

from __future__ import annotations

import itertools
import pickle
import secrets
import struct
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from rdzv.compat import torch_private
from rdzv.state import clock, judging, nccl, tensors, values
from rdzv.state.errors import Refused, reason
from rendezvousd.common.releases import RESCUE_WIRE

T = TypeVar("T")
Answer = TypeVar("Answer")

SMALL_JOB = 64  # ranks
PEER_TAG = 0x72647A76  # so that no `recv` of the script gets a row
LENGTH_BYTES = 8  # a row begins with the length of its message
UNIT_BYTES = 256
DIRECT_RANKS = 8  # up to here, gloo's all_to_all is twice as quick as its all_gather, which goes round a ring
WHOLE_BYTES = 256 << 10  # a smaller table is read with one copy
ROW_BYTES_MAX = 4 << 20
TABLE_BYTES = 32 << 20  # of all ranks together. Above this, the optional part of a value is left out
TABLE_BYTES_MAX = 256 << 20
_HEADER = struct.Struct("<HBQI")  # version, kind, number of the exchange, checksum
_HEAD = struct.Struct("<Q" + _HEADER.format[1:])
_NONE = pickle.dumps(None)
_LEAST = -(1 << 63)

_numbers = itertools.count(1)  # of this process, because an aborted collective leaves the bytes of an earlier one


def size() -> int:
    return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1


def rank() -> int:
    return dist.get_rank() if size() > 1 else 0


def group_device() -> torch.device:
    """Return the device whose communicator the gradients use."""
    on_gpu = torch.cuda.is_initialized() and dist.get_backend() != "gloo"
    return torch.device("cuda", torch.cuda.current_device()) if on_gpu else torch.device("cpu")


def obstacle() -> str:
    """Return why the default group cannot carry an exchange, or an empty text. It makes no collective."""
    if size() == 1:
        return ""
    backends = dist.get_backend_config()
    served = {pair.partition(":")[0] for pair in backends.split(",")}
    if served & {"cpu", "cuda"} or group_device().type in served:  # Ascend's plugin can redirect `cuda` to itself
        return ""
    return f"its process group ({backends}) serves neither the CPU nor CUDA"


class Gather:
    """All-gathers bytes of any length in the default group. This takes one collective, unless they have grown.

    Workers of different releases send these rows to each other, so their layout and their widths must not change.
    """

    def __init__(self, device: torch.device, confirm: Callable[[], None], *, is_direct: bool = False) -> None:
        """`confirm` returns when all collectives and copies so far are complete."""
        self.device = device
        self._confirm, self._is_direct = confirm, is_direct
        self._width = UNIT_BYTES

    def __call__(self, message: bytes) -> list[bytes]:
        while True:
            table, heads = self.attempt(message, LENGTH_BYTES)
            lengths = [it for (it,) in struct.iter_unpack("<Q", heads)]
            if not self.grow(max(lengths)):
                return [message_in(row, length) for row, length in zip(table.cpu(), lengths, strict=True)]

    def attempt(self, message: bytes, head_bytes: int) -> tuple[torch.Tensor, bytes]:
        """Return one row of each rank, and their first bytes. A long message is cut short. A large table stays on the
        device. This waits for a GPU once."""
        self._width = max(self._width, head_bytes)
        row = bytearray(len(message).to_bytes(LENGTH_BYTES, "little") + message[: self._width - LENGTH_BYTES])
        row += bytes(self._width - len(row))
        table = self._send(row).view(-1, self._width)
        is_small = table.nbytes <= WHOLE_BYTES
        is_awaited = table.is_cuda and table.get_device() == torch.cuda.current_device()
        near = (table if is_small else table[:, :head_bytes].contiguous()).to("cpu", non_blocking=is_awaited)
        self._confirm()
        return near if is_small else table, tensors.bytes_of(near[:, :head_bytes])

    def _send(self, row: bytearray) -> torch.Tensor:
        if self._is_direct:
            sent = torch.frombuffer(row * dist.get_world_size(), dtype=torch.uint8)
            dist.all_to_all_single(table := torch.empty_like(sent), sent)
        else:
            sent = torch.frombuffer(row, dtype=torch.uint8).to(self.device, non_blocking=self.device.type == "cuda")
            table = sent.new_empty(dist.get_world_size() * self._width)
            # It has the second name until torch 2.12. The list form is one broadcast for each rank in torch 2.16.
            (getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor)(table, sent)
        return table

    def grow(self, longest: int) -> bool:
        """Make room for a message of this length. Return whether the last attempt has cut it short."""
        if is_cut := (needed := longest + LENGTH_BYTES) > self._width:
            self._width = needed // UNIT_BYTES * UNIT_BYTES + UNIT_BYTES
        return is_cut


def message_in(row: torch.Tensor, length: int) -> bytes:
    return tensors.bytes_of(row[LENGTH_BYTES : LENGTH_BYTES + length])


class RankStates:
    """What all ranks have sent in one exchange. A value is decoded when it is read, which raises Refused if it has not
    arrived whole."""

    def __init__(self, message_of: Callable[[int], bytes | memoryview], count: int) -> None:
        self._message_of, self._count = message_of, count
        self.is_flagged = False  # by any rank
        self.greatest: list[int] = []  # of the numbers of all ranks

    @classmethod
    def of(cls, messages: Sequence[bytes | memoryview]) -> RankStates:
        return cls(messages.__getitem__, len(messages))

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, of_rank: int) -> Any:
        return pickle.loads(self._message_of(of_rank))

    def __iter__(self) -> Iterator[Any]:
        return map(self.__getitem__, range(self._count))


class PeerStates(RankStates):
    """The same in a large job. Only the values of this rank and its peers are known, and the others read as None."""

    def __init__(self, messages: dict[int, bytes], count: int) -> None:
        super().__init__(lambda of_rank: messages.get(of_rank, _NONE), count)
        self.messages = messages
        self.notice: tuple[int, int] | None = None  # the first rank that has an `Exchange.notice`, and that number


class _Kind(IntEnum):
    VALUE = 0
    PROBLEM = 1  # the text of one
    FLAGGED = 2  # a value


class Exchange:
    """The exchanges of one training in the default group. All ranks make the same calls, from the training thread."""

    def __init__(self) -> None:
        self.has_optional = True  # until the table has become too large for it
        self.waits_before_steps = True  # for the GPU, before the `read` of `gather`
        self.collectives = nccl.Collectives()
        self._gathers: dict[bool, Gather] = {}  # that of each step keeps its own width
        self.peers: tuple[int, ...] | None = None  # None: `gather` and `table` reach all ranks
        self.notice: Callable[[], int] = lambda: 0  # a checksum of what this rank wants to print; 0: nothing
        self._partial: weakref.WeakValueDictionary[int, PeerStates] = weakref.WeakValueDictionary()

    @property
    def is_large(self) -> bool:
        return self.size() > SMALL_JOB

    def keep_to_peers(self) -> None:
        """In a large job, send states only to peers from now on. A rank has none until `meet`."""
        if self.is_large and self.peers is None:
            self.peers = ()

    def meet(self, replicas: Iterable[int]) -> None:
        """Make these ranks the peers of this one, after `keep_to_peers`. They must name the same ones.

        New peers also get this rank's part of the earlier exchanges whose results are still in use.
        """
        peers = tuple(sorted(set(replicas) - {self.rank()}))
        if self.peers is None or not self.any(peers != self.peers):
            return
        self.peers = peers
        self._connect_peers()
        earlier = dict(self._partial)
        own = pickle.dumps({number: states.messages[self.rank()] for number, states in earlier.items()})
        (longest,) = self.greatest([len(own) if peers else 0])
        for peer, message in self._swap(own, longest).items():
            for number, data in pickle.loads(message).items():
                if number in earlier:
                    earlier[number].messages[peer] = data

    def gather(
        self, read: Callable[[bool], Any], is_flagged: Callable[[], bool] = bool, more: Sequence[int] = ()
    ) -> RankStates:
        """Return the values that `read` returns on all ranks, for one step. Its argument is `has_optional`.
        `is_flagged` is called after it. `more`: a few numbers, which saves a call of `greatest`.

        Raises Refused on all ranks if `read` has raised on any, so that all of them stop exchanging at the same step.
        """
        if self.peers is not None:
            if self.waits_before_steps:
                self.collectives.wait()
            return self._among_peers(lambda: read(True), is_flagged, more)
        while True:
            limit = TABLE_BYTES if self.has_optional else TABLE_BYTES_MAX
            if (states := self._exchange(lambda: read(self.has_optional), limit, is_flagged, more)) is not None:
                return states
            if not self.has_optional:
                raise Refused(f"the small state of its {size()} ranks has more than {limit >> 20} MB")
            self.has_optional = False
            self._gathers.pop(True, None)

    def values(self, mine: Any) -> list[Any]:
        """Return a value of all ranks. Raises Refused. This grows with the job, unlike the methods after `table`."""
        return list(self._table_of_all(mine))

    def table(self, mine: Any) -> RankStates:
        """Return a value of the ranks that `gather` reaches. Raises Refused."""
        return self._table_of_all(mine) if self.peers is None else self._among_peers(lambda: mine, lambda: False, ())

    def of_rank_0(self, mine: T) -> T:
        """Return the argument of rank 0. Raises Refused."""
        if self.is_large:
            return self._of_rank(0, mine)
        result: T = self._table_of_all(mine if self.rank() == 0 else None)[0]
        return result

    def first(self, text: str) -> str:
        """Return the text of the first rank that has one, or an empty one."""
        if not self.is_large:
            return next(filter(None, self.values(text)), "")
        (negated,) = self.greatest([-self.rank() if text else _LEAST])
        return "" if negated == _LEAST else self._of_rank(-negated, text)

    def any(self, flag: object) -> bool:
        return bool(self.first("yes" if flag else ""))

    def all(self, flag: object) -> bool:
        return not self.any(not flag)

    def barrier(self) -> None:
        self.first("")

    def judged(self, mine: T, judge: Callable[[list[T]], Sequence[Answer]]) -> Answer:
        """Give rank 0 a value of each rank, and return its answer to this one.

        Only rank 0 calls `judge`, which returns one small answer for each rank. That work grows with the job, so no
        healthy step may need it. Raises Refused on all ranks if `judge` or the transport fails.
        """
        if self.is_large:
            secret = self.of_rank_0(secrets.token_bytes())
            mailbox = judging.Mailbox(self._store(), secret, self.rank(), self.size())
            self.attempt(lambda: mailbox.ask(mine))
            self.attempt(lambda: mailbox.answer_all(judge) if self.rank() == 0 else None)
            answer: Answer = self.attempt(mailbox.take_answer)
            return answer
        table = self._table_of_all(mine)
        answers = self.attempt(lambda: judge(list(table)) if self.rank() == 0 else [])
        return self.of_rank_0(answers)[self.rank()]

    def attempt(self, call: Callable[[], T]) -> T:
        """Return the result of a call when all ranks have made theirs. Raises Refused on all if one has failed."""
        results = []
        problem = ""
        try:
            results.append(call())
        except Exception as error:  # noqa: BLE001  the other ranks must learn of any failure
            problem = reason(error)
        problem = self.first(problem)
        if problem:
            raise Refused(problem)
        return results[0]

    def _table_of_all(self, mine: Any) -> RankStates:
        if (states := self._exchange(lambda: mine, TABLE_BYTES_MAX, None)) is None:
            raise Refused(f"a state of its {size()} ranks has more than {TABLE_BYTES_MAX >> 20} MB")
        return states

    def greatest(self, numbers: Sequence[int]) -> list[int]:
        """Return the greatest of each number on all ranks. Unlike `values`, this is cheap at any size."""
        if size() == 1:
            return list(numbers)
        device = group_device()
        clock.wait_for_device(device)
        found = torch.tensor(list(numbers), dtype=torch.int64).to(device)
        dist.all_reduce(found, dist.ReduceOp.MAX)
        self.collectives.confirm()
        return list(found.tolist())

    def _exchange(
        self, read: Callable[[], Any], limit: int, is_flagged: Callable[[], bool] | None, more: Sequence[int] = ()
    ) -> RankStates | None:
        """None: the table would have more than `limit` bytes. `is_flagged` is None outside of the steps."""
        if is_flagged is None or self.waits_before_steps:
            self.collectives.wait()
        kind, data = _encoded(read)
        self.collectives.confirm()  # after an abort of another group, the peers may never come
        kind = _Kind.FLAGGED if kind is _Kind.VALUE and is_flagged is not None and is_flagged() else kind
        if self.size() == 1:
            if kind is _Kind.PROBLEM:
                raise Refused(pickle.loads(data))
            states = RankStates.of([data])
            states.is_flagged, states.greatest = kind is _Kind.FLAGGED, list(more)
            return states
        gather = self._gather(is_step=is_flagged is not None)
        head, packed = struct.Struct(f"{_HEAD.format}{len(more)}q"), struct.pack(f"<{len(more)}q", *more)
        while True:
            number = self._next_number()
            header = _HEADER.pack(RESCUE_WIRE, kind, number, zlib.crc32(data))
            table, heads = gather.attempt(header + packed + data, head.size)
            lengths, versions, kinds, numbers, checksums, *columns = zip(*head.iter_unpack(heads), strict=True)
            if set(numbers) != {number}:
                raise dist.DistBackendError(nccl.ABORTED)
            if set(versions) != {RESCUE_WIRE}:
                raise Refused(f"its workers have versions {min(versions)} to {max(versions)} of the exchange")
            if max(lengths) * len(lengths) > limit:
                return None
            if not gather.grow(max(lengths)):
                break
        states = _states_in(table, lengths, checksums, head.size - LENGTH_BYTES, data)
        states.greatest = list(map(max, columns))
        if _Kind.PROBLEM in kinds:
            raise Refused(states[kinds.index(_Kind.PROBLEM)])
        states.is_flagged = _Kind.FLAGGED in kinds
        return states

    def size(self) -> int:
        return size()

    def rank(self) -> int:
        return rank()

    def _among_peers(self, read: Callable[[], Any], is_flagged: Callable[[], bool], more: Sequence[int]) -> PeerStates:
        kind, data = _encoded(read)
        has_problem = kind is _Kind.PROBLEM
        self.collectives.confirm()  # after an abort of another group, the peers may never come
        notice = self.notice()
        ranked_notice = (self.size() - self.rank()) << 32 | notice if notice else 0
        mine = [has_problem, not has_problem and is_flagged(), len(data) if self.peers else 0, ranked_notice]
        any_problem, any_flagged, longest, first_notice, *greatest = self.greatest([*mine, *more])
        if any_problem:
            raise Refused(self.first(pickle.loads(data) if has_problem else ""))
        states = PeerStates({self.rank(): data, **self._swap(data, longest)}, self.size())
        states.is_flagged = bool(any_flagged)
        states.greatest = greatest
        if first_notice:
            states.notice = self.size() - (first_notice >> 32), first_notice & 0xFFFFFFFF
        self._partial[self._next_number()] = states
        return states

    def _swap(self, message: bytes, longest: int) -> dict[int, bytes]:
        """Return the messages of the peers. They are padded to the longest one, which pickle ignores."""
        if not self.peers:
            return {}
        row = torch.frombuffer(bytearray(message.ljust(longest, b"\0")), dtype=torch.uint8)
        return dict(zip(self.peers, map(tensors.bytes_of, self._rows_of(self.peers, row)), strict=True))

    def _connect_peers(self) -> None:
        """The default group reaches all ranks."""

    def _rows_of(self, peers: Sequence[int], own: torch.Tensor) -> Sequence[torch.Tensor]:
        sent = own.to(group_device())
        table = sent.new_empty((len(peers), len(sent)))
        transfers = [dist.P2POp(dist.isend, sent, peer, tag=PEER_TAG) for peer in peers]
        transfers += [dist.P2POp(dist.irecv, row, peer, tag=PEER_TAG) for peer, row in zip(peers, table, strict=True)]
        for work in dist.batch_isend_irecv(transfers):
            work.wait()
        self.collectives.wait()
        return list(table.cpu())

    def _of_rank(self, sender: int, mine: T) -> T:
        """Broadcast by all-reduce, which any transport has."""
        data = values.encode(mine) if self.rank() == sender else b""
        (count,) = self.greatest([-(-len(data) // 8)])
        words = struct.Struct(f"<{count}q")
        sent = words.unpack(data.ljust(words.size, b"\0")) if data else [_LEAST] * count
        result: T = pickle.loads(words.pack(*self.greatest(sent)))
        return result

    def _store(self) -> Any:
        return torch_private.default_store()

    def _next_number(self) -> int:
        return next(_numbers)

    def _gather(self, *, is_step: bool) -> Gather:
        device = group_device()
        if is_step not in self._gathers or self._gathers[is_step].device != device:
            is_direct = device.type == "cpu" and size() <= DIRECT_RANKS and "gloo" in dist.get_backend_config()
            self._gathers[is_step] = Gather(device, self.collectives.wait, is_direct=is_direct)
        return self._gathers[is_step]


def _encoded(read: Callable[[], Any]) -> tuple[_Kind, bytes]:
    try:
        if len(data := values.encode(read())) <= ROW_BYTES_MAX:
            return _Kind.VALUE, data
        why = f"buffers and callbacks have {len(data) >> 20} MB of state on each rank"
    except Exception as error:  # noqa: BLE001  the state has objects of the script
        why = str(error) if isinstance(error, Refused) else f"a part of its state cannot be copied ({error!r})"
    return _Kind.PROBLEM, values.encode(why)


def _states_in(
    table: torch.Tensor, lengths: Sequence[int], checksums: Sequence[int], begin: int, own: bytes
) -> RankStates:
    own_rank = rank() if table.is_cuda else None  # each row from a GPU is a wait

    def message_of(of_rank: int) -> bytes:
        data = own if of_rank == own_rank else message_in(table[of_rank], lengths[of_rank])[begin:]
        if zlib.crc32(data) != checksums[of_rank]:
            raise Refused(f"the state of rank {of_rank} has not arrived whole")
        return data

    return RankStates(message_of, len(lengths))
