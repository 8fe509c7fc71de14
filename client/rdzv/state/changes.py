"""Notice changes of tensors that are too large to be copied in each step.

torch counts most changes of a tensor, and its *stamp* shows them. Changes through `.data` are not counted, so evenly
spaced elements are compared too. A change of a few elements through `.data` can escape both.

A `Probe` only notices a change. `LargeTensors` can also take it back: it copies a tensor that is known to change before
the optimizers do. So a constant table costs nothing in a step, and neither does an average that is updated after
`optimizer.step()`. It compares the elements in steps 1, 2, 4, 8 and so on of a process.
"""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Sequence
from functools import cached_property
from itertools import chain, compress
from operator import attrgetter
from typing import Any, TypeAlias

import torch
from torch import Tensor

from rdzv.compat import native, torch_private
from rdzv.compat.swallowed import log_swallowed
from rdzv.state import clock
from rdzv.state.tensors import (
    PLAIN,
    SAMPLE,
    bytes_of,
    has_own_elements,
    is_plain,
    memory_of,
    same_bits,
    sample,
    spacing,
)
from rdzv.state.values import LARGE_BYTES

PLANS_MAX = 32
_NBYTES = attrgetter("nbytes")
_WORDS: dict[int, Any] = {1: "B", 2: "H", 4: "I", 8: "Q", 16: "Q"}  # by the bytes of an element
_INTEGERS = {1: torch.uint8, 2: torch.int16}
COLUMNS = 1021  # a prime, so that a checksum shows elements that have only moved
SUMMED_BYTES = 1 << 30
SUMMED = 128  # tensors whose checksums are computed together
AUDIT_EVERY = 4096  # steps, after the powers of two
AUDITED = 1024  # elements that are compared of a large parameter or average, which may not fit into memory twice


class ProbedElements:
    """Copies of about `count` elements of each tensor. It does not keep the tensors alive.

    Each operation of torch has a fixed cost, and a model has hundreds of tensors. So host memory is read without torch,
    and a GPU copies all samples of a type with one kernel.
    """

    def __init__(self, tensors: Sequence[Tensor], count: int = SAMPLE, views: _Views | None = None) -> None:
        self._count = count
        self._digest: int | None = None
        windows, others = views or _views_of(tensors, count)
        self._of_host = b"".join(map(memoryview.tobytes, windows))
        self._copies = [
            views[0].clone(memory_format=torch.contiguous_format) if len(views) == 1 else torch.cat(views)
            for views in others
        ]

    @cached_property
    def joined(self) -> list[Tensor]:
        """The bytes of the copies on each device."""
        devices = dict.fromkeys(it.device for it in self._copies)
        return [torch.cat([it.view(torch.uint8) for it in self._copies if it.device == at]) for at in devices]

    def digest(self) -> int:
        """Return a checksum of the copies. The first call waits for a GPU once."""
        if self._digest is None:
            self._digest = zlib.crc32(b"".join([self._of_host, *map(bytes_of, self.joined)]))
        return self._digest

    def equals(self, other: ProbedElements) -> bool:
        """Return whether two probes have the same elements, on whichever devices. This may wait for a GPU."""
        if self._copies or other._copies:
            return self.digest() == other.digest()
        return self._of_host == other._of_host

    def are_those_of(self, tensors: Sequence[Tensor]) -> bool:
        """This runs no kernel on a GPU. Raises Refused for a tensor whose elements cannot be read."""
        windows, others = _views_of(tensors, self._count)
        of_host = b"".join(map(memoryview.tobytes, windows))
        now = [b"".join(map(bytes_of, views)) for views in others]
        return of_host == self._of_host and now == list(map(bytes_of, self._copies))


class ElementProbe:
    """Takes the `ProbedElements` of the same tensors in each step. Making their views takes most of the time."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self.tensors = tensors
        self._addresses: list[int] | None = None
        self._views: _Views = [], []

    def take(self, addresses: list[int] | None = None) -> ProbedElements:
        """`addresses`: those of the tensors, if the caller has just read them."""
        if self._addresses != (addresses := addresses or list(map(Tensor.data_ptr, self.tensors))):
            self._addresses, self._views = addresses, _views_of(self.tensors, SAMPLE)
        return ProbedElements((), views=self._views)


def _views_of(tensors: Sequence[Tensor], count: int) -> _Views:
    """Return views of the samples in host memory, and of the others by their kind."""
    windows, others = _plan_of(tensors, count)
    kinds: dict[tuple[Any, ...], list[Tensor]] = defaultdict(list)
    for at in others:
        it = tensors[at]
        kinds[it.dtype, it.device, type(it) in PLAIN or at].append(sample(it, count))
    return windows, list(kinds.values())


_Views: TypeAlias = tuple[list[memoryview], list[list[Tensor]]]
_Plan: TypeAlias = tuple[list[memoryview], list[int]]
_plans: dict[object, _Plan] = {}


def _plan_of(tensors: Sequence[Tensor], count: int) -> _Plan:
    """Return views of the samples in host memory, and the indexes of the other tensors. The views own nothing, so they
    are used again only for tensors in the same blocks of memory."""
    try:
        key: object = count, *(tuple(map(read, tensors)) for read in (Tensor.data_ptr, _NBYTES, Tensor.stride))
    except RuntimeError:  # one is sparse, or its elements are elsewhere
        log_swallowed()
        return [], list(range(len(tensors)))
    if (plan := _plans.get(key)) is None:
        is_host = [is_plain(it) and it.is_cpu and it.is_contiguous() and it.numel() > 0 for it in tensors]
        words = [memory_of(it).cast(_WORDS[it.element_size()]) for it in compress(tensors, is_host)]
        windows = [it[:: spacing(len(it), count)[1][0]] for it in words]
        if len(_plans) >= PLANS_MAX:
            _plans.clear()
        plan = _plans[key] = windows, [at for at, it in enumerate(is_host) if not it]
    return plan


class Probe:
    """Notices whether tensors have changed since it was made."""

    def __init__(
        self, stamped: Sequence[Tensor], sampled: Sequence[Tensor] | ElementProbe, whole: Sequence[Tensor] = ()
    ) -> None:
        """Of `stamped` the stamps are compared, of `sampled` some elements, and of `whole` all."""
        self._stamped, self._sampler = stamped, sampled if isinstance(sampled, ElementProbe) else ElementProbe(sampled)
        self.renew_stamps()
        addresses = self._stamps[0] if self._sampler.tensors is stamped else None
        self._samples = sampled.take(addresses) if isinstance(sampled, ElementProbe) else ProbedElements(sampled)
        self._whole = [(it, it.detach().clone()) for it in whole]

    def renew_stamps(self) -> None:
        """Accept all counted changes so far. The caller knows that they were taken back."""
        self._stamps = torch_private.stamps(self._stamped)

    def is_unchanged(self) -> bool:
        """Return whether nothing has changed. It waits for the present stream of a GPU. Raises Refused as
        `ProbedElements`."""
        if self._stamps != torch_private.stamps(self._stamped) or not self._samples.are_those_of(self._sampler.tensors):
            return False
        return all(bytes_of(now) == bytes_of(seen) for now, seen in self._whole)

    def is_unchanged_quickly(self) -> bool:
        """The same, with kernels in the place of many small copies. The GPU must not be stuck in a collective."""
        if self._stamps != (stamps := torch_private.stamps(self._stamped)):
            return False
        addresses = stamps[0] if self._sampler.tensors is self._stamped else None
        return self._samples.equals(self._sampler.take(addresses))


@torch.no_grad()  # type: ignore[untyped-decorator]
def checksums(tensors: Sequence[Tensor]) -> list[int]:
    """Return a checksum of the elements of each plain tensor. It waits for each GPU once."""
    found = [0] * len(tensors)
    memory = native.address_space()
    summed: dict[torch.device, dict[torch.dtype, list[int]]] = defaultdict(lambda: defaultdict(list))
    for at, it in enumerate(tensors):
        if (size := it.nbytes) >= LARGE_BYTES or (size and not it.is_cpu):
            summed[it.device][_INTEGERS.get(it.element_size(), torch.int32)].append(at)
        elif (
            type(it) in PLAIN and it.is_contiguous() and not (it.is_conj() or it.is_neg()) and (start := it.data_ptr())
        ):
            found[at] = zlib.crc32(memory[start : start + size])
        else:
            found[at] = zlib.crc32(bytes_of(it))
    for device, kinds in summed.items():
        batches = [(kind, it[at : at + SUMMED]) for kind, it in kinds.items() for at in range(0, len(it), SUMMED)]
        sums = [_weighted_sums([tensors[at] for at in places], kind) for kind, places in batches]
        joined = torch.cat(sums)
        clock.wait_for_device(device)
        for at, checksum in zip(chain(*kinds.values()), joined.tolist(), strict=True):
            found[at] = checksum
    return found


def _weighted_sums(tensors: Sequence[Tensor], kind: torch.dtype) -> Tensor:
    """This runs two kernels for each tensor. Sums in the type of the words need no converted copy."""
    table = torch.zeros(len(tensors), 2 * COLUMNS, dtype=kind, device=tensors[0].device)
    for row, tensor in zip(table, tensors, strict=True):
        block = tensor.detach().resolve_conj().contiguous()
        words = block.as_strided((block.numel(),), (1,)).view(kind)
        whole, rest = divmod(words.numel(), COLUMNS)
        torch.sum(words.as_strided((whole, COLUMNS), (COLUMNS, 1)), 0, dtype=kind, out=row[:COLUMNS])
        row[COLUMNS : COLUMNS + rest] = words[whole * COLUMNS :]
    return (table * (2 * torch.arange(2 * COLUMNS, device=table.device) ** 3 + 1)).sum(1)


def excerpt(tensor: Tensor) -> Tensor:
    """Return what to compare of a tensor that is not carried. Huge data may be a mapped file, and is never copied."""
    if not tensor.is_cpu or tensor.nbytes <= SUMMED_BYTES or tensor.requires_grad:
        return tensor
    return sample(tensor, AUDITED)


def is_audit(count: int) -> bool:
    """Return whether the step with this number, from 1 on, makes checks that cost too much for each step."""
    return count & (count - 1) == 0 or count % AUDIT_EVERY == 0


class _Followed:
    """One tensor that no optimizer has, from step to step."""

    __slots__ = ("changes_early", "copy", "is_compared", "is_old", "samples", "stamp", "tensor")

    def __init__(self) -> None:
        self.changes_early = False  # before the optimizers
        self.release()

    def release(self) -> None:
        self.tensor: Any = None
        self.stamp: tuple[int, int] | None = None  # at the beginning of the step
        self.copy: Tensor | None = None  # of the elements with this stamp
        self.samples: ProbedElements | None = None  # in the place of a copy
        self.is_compared = False
        self.is_old = False  # the copy is from an earlier step

    def begin(self, tensor: Tensor, *, audits: bool, is_parameter: bool) -> None:
        stamp = torch_private.stamp(tensor)
        self.is_compared = not self.changes_early and (audits or self.stamp is None)
        changes_late, self.is_old = self.stamp not in (None, stamp), False
        if self.is_compared and self.stamp == stamp:
            if self.copy is not None:
                changes_late = not same_bits(sample(self.copy, AUDITED), sample(tensor, AUDITED))
            else:
                changes_late = self.samples is not None and not self.samples.are_those_of([tensor])
        if self.is_compared and (is_parameter or changes_late) and tensor.nbytes >= LARGE_BYTES:
            self.copy, self.samples = None, ProbedElements([tensor], AUDITED)
        elif self.is_compared and not changes_late and self.copy is not None and self.stamp == stamp:
            self.is_old = True
        elif self.is_compared or self.changes_early:
            self._copy(tensor)
        elif stamp != self.stamp:
            self.copy = None
        self.tensor, self.stamp = tensor, stamp

    def _copy(self, tensor: Tensor) -> None:
        old = self.copy
        if old is not None and (old.shape, old.dtype, old.device) == (tensor.shape, tensor.dtype, tensor.device):
            overwrite(old, tensor)  # new memory takes ten times as long
        else:
            self.copy = tensor.detach().clone()

    def has_changed(self) -> bool:
        if torch_private.stamp(self.tensor) != self.stamp:
            return True
        if not self.is_compared:
            return False
        if self.copy is None:
            return self.samples is None or not self.samples.are_those_of([self.tensor])
        return not same_bits(self.copy, self.tensor)

    def put_back(self) -> bool:
        """Return False if the tensor has changed, and there is no copy."""
        self.changes_early = self.changes_early or self.has_changed()
        if self.is_old and self.changes_early and torch_private.stamp(self.tensor) == self.stamp:
            return False  # the change may be older than this step
        if self.changes_early and self.copy is not None and self.copy.shape == self.tensor.shape:
            overwrite(self.tensor, self.copy)
            return True
        return not self.changes_early


def overwrite(tensor: Tensor, copy: Tensor) -> None:
    if has_own_elements(tensor):
        with torch.inference_mode(tensor.is_inference()), torch.no_grad():
            tensor.copy_(copy)


class _Owner:
    """The followed tensors of one value. In most steps, one comparison of all stamps is enough."""

    def __init__(self, count: int) -> None:
        self.followed = [_Followed() for _ in range(count)]
        self.release()

    def release(self) -> None:
        for it in self.followed:
            it.release()
        self._tensors: list[Tensor] = []
        self._stamps: tuple[list[int], list[int]] = [], []
        # None is copied or compared in this step, and `followed` lacks its tensors and stamps.
        self._is_unchanged = False
        self._has_copies = False

    def begin(self, tensors: list[Tensor], *, audits: bool, are_parameters: bool) -> None:
        stamps = torch_private.stamps(tensors)
        if not self._is_unchanged or audits or (self._has_copies and stamps != self._stamps):
            for it, tensor in zip(self.each(), tensors, strict=True):
                it.begin(tensor, audits=audits, is_parameter=are_parameters)
            self._is_unchanged = not any(it.changes_early or it.is_compared for it in self.followed)
            self._has_copies = any(it.copy is not None for it in self.followed)
            for it in self.followed if self._is_unchanged else ():
                it.tensor = None  # the script may replace it
        self._tensors, self._stamps = tensors, stamps

    def each(self) -> list[_Followed]:
        if self._is_unchanged:
            for it, tensor, address, version in zip(self.followed, self._tensors, *self._stamps, strict=True):
                it.tensor, it.stamp = tensor, (address, version)
        self._is_unchanged = False
        return self.followed

    def suspects(self) -> list[_Followed]:
        """Return those that may have changed in this step."""
        return [] if self._is_unchanged and torch_private.stamps(self._tensors) == self._stamps else self.each()


class LargeTensors:
    """The large tensors of a state, and its parameters that no optimizer has."""

    def __init__(self) -> None:
        self._all: dict[str, _Owner] = {}
        self._present: list[_Owner] = []
        self._steps = 0

    def begin_step(self) -> None:
        self._steps += 1
        self._present = []

    def follow(self, name: str, tensors: list[Tensor], *, are_parameters: bool = False) -> None:
        """Each step must find the tensors of a value in the same order."""
        if name not in self._all or len(self._all[name].followed) != len(tensors):
            self._all[name] = _Owner(len(tensors))
        self._all[name].begin(tensors, audits=is_audit(self._steps), are_parameters=are_parameters)
        self._present.append(self._all[name])

    def _suspects(self) -> list[_Followed]:
        return [it for owner in self._present for it in owner.suspects()]

    def learn(self) -> None:
        """Record which tensors have changed in this step so far. Later steps copy them."""
        for it in self._suspects():
            if not it.changes_early and it.has_changed():
                it.changes_early = True

    def changing_early(self) -> list[Tensor]:
        """Return the tensors that are known to change before the optimizers."""
        return [it.tensor for it in self._suspects() if it.changes_early]

    def can_put_back(self) -> bool:
        return all(it.copy is not None or not it.has_changed() for it in self._suspects())

    def put_back(self) -> bool:
        """Return whether all are as they were at the beginning of the step."""
        return all([it.put_back() for it in self._suspects()])  # noqa: C419  # each one must be put back

    def release(self) -> None:
        """Let go of all tensors, which are about to be overwritten or made again."""
        self._present = []
        for owner in self._all.values():
            owner.release()
