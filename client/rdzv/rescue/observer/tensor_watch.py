"""Notice which of the tensors that a script has made before its training are changed in place.

A tensor is *idle* until it has changed, and *carried* from then on. Each step compares the stamps of idle tensors, and
samples of some. An array has no stamp, so all elements are compared too, in slices: data of the host in each step, and
weights and the memory of a GPU in audits. Of a mapped file only the stamp is read. Of many alike, such as a row for
each sample, all are carried at once.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass
from functools import partial

from torch import Tensor

from rdzv.compat import torch_private
from rdzv.rescue.observer import allowance, memory
from rdzv.rescue.observer.aliases import Owners
from rdzv.rescue.observer.sweep import Comparison, Readings, Sweep
from rdzv.state import shards, tensors
from rdzv.state.changes import ElementProbe, ProbedElements
from rdzv.state.policy import ALARMS, SAMPLED, SWEPT_BYTES, TENSOR_BYTES


@dataclass
class Idle:
    """What is known of a tensor that has not changed."""

    is_rarely_checked: bool = False  # one of many, whose stamp and sample no step reads
    family: str = ""  # the container that has those
    is_mapped: bool = False
    stamp: tuple[int, int] | None = None  # None: it has not had memory yet
    form: object = None  # which decides on its slices
    sample: Tensor | None = None
    readings: Readings | None = None
    alarms: int = 0


class _Group:
    """Tensors whose samples are compared at once."""

    def __init__(self, found: Mapping[str, Tensor]) -> None:
        self.names, self.sampler = list(found), ElementProbe(list(found.values()))
        self.stamps, self.first = torch_private.stamps(self.sampler.tensors), self.sampler.take()

    def is_unchanged(self, now: list[Tensor]) -> bool:
        return torch_private.stamps(now) == self.stamps and self.sampler.take().digest() == self.first.digest()


class TensorWatch:
    """Notices changes in place of the tensors and arrays that existed before the training.

    `small` and `large` have the carried tensors, and `all` also the idle ones and the aliases, by name.
    """

    def __init__(self) -> None:
        self.all: dict[str, Tensor] = {}
        self.small: dict[str, Tensor] = {}
        self.large: dict[str, Tensor] = {}
        self.flat: dict[str, Tensor] = {}  # the parameters of FSDP1 whose shards are among these
        self.changes = 0  # of the members of `large`
        self.owners = Owners()
        self._aliases: dict[str, Idle] = {}  # they have changed, and their owners are carried in their place
        self._aliases_at = 0  # `Owners.changes` when these were last confirmed
        self._weights: set[str] = set()
        self._idle: dict[str, Idle] = {}
        self.sweep, self.sweep_of_weights, self._sweep_of_gpu = Sweep(SWEPT_BYTES), Sweep(0), Sweep(0)
        self._has_new, self._turn = False, 0
        self._unread: list[str] = []
        self._absent: list[str] = []  # without memory
        self._stamped: dict[str, Tensor] = {}
        self._stamps: object = None  # None: the plan is out of date
        self._groups: list[_Group] = []
        self._by_turns: set[str] = set()  # not each step samples these

    def add(self, name: str, tensor: Tensor, idle: Idle, *, is_weight: bool, is_shard: bool = False) -> None:
        """Call `look` after the last one."""
        self.all[name], self._idle[name], self._has_new = tensor, idle, True
        self._weights |= {name} if is_weight or shards.is_distributed(tensor) else set()
        self.owners.add(name, tensor, is_weight=is_weight, is_rarely_checked=idle.is_rarely_checked, is_shard=is_shard)

    def carry(self, names: Iterable[str], *, as_large: bool = False) -> None:
        """Save these tensors in each step from now on. Without `as_large`, an owner may be saved for its alias."""
        waiting = [name for name in names if name in self._idle]
        if waiting:
            self.owners.refresh(is_audit=False)
        for name in (it for it in waiting if it in self._idle):
            self.owners.carried.add(name)
            if not as_large and (owner := self._owner_of(name)) is not None:
                self._aliases[name] = self._idle.pop(name)
                self._stamps = None
                waiting.append(owner)
                continue
            is_small = not as_large and name not in self._weights and tensors.is_small(self.all[name])
            (self.small if is_small else self.large)[name], self._stamps = self.all[name], None
            del self._idle[name]
            self.changes += 1

    def confirm_aliases(self) -> None:
        """Carry the aliases that have lost their owners. Call this after `Owners.refresh`."""
        if self._aliases_at != self.owners.changes:
            self._aliases_at = self.owners.changes
            for name in list(self._aliases):
                if (owner := self._owner_of(name)) is None:
                    self._idle[name] = self._aliases.pop(name)
                self.carry([owner or name])

    def _owner_of(self, name: str) -> str | None:
        """Return the tensor that can be saved in the place of this one. Large data cannot, because it may be huge."""
        if name not in self.owners.named or name in self.owners.weights:
            return None
        if (owner := self.owners.find(self._local(name))) is None or owner.name == name:
            return None
        is_saved_anyway = owner.is_moment or owner.name in self.owners.weights or tensors.is_small(owner.tensor)
        return owner.name if is_saved_anyway else None

    def reshape(self, saved: Mapping[str, Tensor]) -> None:
        """Give new memory to the tensors that have another shape than these."""
        for name in saved.keys() & self.all.keys():
            if self.all[name].shape != saved[name].shape:
                self.all[name].data = saved[name].to(self.all[name].device)

    def put(self, saved: Mapping[str, Tensor]) -> None:
        """Give tensors these elements, and carry them. Unknown names are left out."""
        self.reshape(saved)
        self.carry(saved)
        for name in saved.keys() & self.all.keys():
            tensors.put_elements(self.all[name], saved[name])

    def keep_only(self, names: Container[str]) -> None:
        self.owners.remove({name for name in self.all if name not in names})
        for found in (self.all, self.small, self.large, self.flat, self._idle, self._aliases):
            for name in [it for it in found if it not in names]:
                del found[name]
                self.changes += 1
                self._stamps, self._stamped, self._absent = None, {}, []
        self._groups = [it for it in self._groups if all(map(self._idle.__contains__, it.names))]

    def follow_shards(self) -> None:
        """With offload, the first forward pass of FSDP1 moves its shards to pinned memory."""
        for name, flat in self.flat.items():
            if (shard := shards.local_of(flat)).data_ptr() != self.all[name].data_ptr():
                self.all[name], self._stamps, self.changes = shard, None, self.changes + 1
                self.owners.add(name, shard, is_weight=True, is_rarely_checked=False, is_shard=True)
                self.large |= {name: shard} if name in self.large else {}

    def constant_weights(self) -> dict[str, int | None]:
        """Return the checksums of the weights that are not carried. None: not all of it was read."""
        found = ((name, it.readings) for name, it in self._idle.items() if name in self._weights)
        return {name: hash(tuple(it.first)) if it and it.are_whole else None for name, it in found}

    def unread(self) -> dict[str, float]:
        """Return the tensors that lack a part of their first reading, with the seconds of a whole comparison."""
        found = ((name, it.readings) for name, it in self._idle.items())
        return {name: len(it.first) * memory.SLICE_S for name, it in found if it and not it.are_whole}

    def look(self, *, is_audit: bool, fetch: Callable[[object], object] = id) -> None:
        """Carry the tensors that have changed. With idle tensors on a GPU, this waits for it once, in `fetch` if
        that is the one of `tensors.fetching`. An audit waits for each slice."""
        has_new, self._has_new = self._has_new, False
        if is_audit and any(map(tensors.is_readable, map(self._local, self._absent))):
            has_new = True
        now = None if has_new else self._samples(is_audit=is_audit)
        fetch([it.joined for _, it in now or ()])
        if now is None or any(first.digest() != it.digest() for first, it in now):
            self._groups = [it for it in self._groups if self._lasts(it)]
            unchanged, files, has_time = self._grouped(), memory.MappedFiles(), allowance.share()
            self._carry_kinds(
                [it for it in self._idle if it not in unchanged and self._has_changed(it, files, has_time)]
            )
            self._plan()
        if has_new or (is_audit and self._unread):
            self._unread = self._begin(list(self._idle) if has_new else self._unread, allowance.share())
        changed = self.sweep.step(is_audit=is_audit)
        for it in (self.sweep_of_weights, self._sweep_of_gpu):
            changed += it.step(is_audit=True) if is_audit else it.skip()
        self.sweep.late, self._sweep_of_gpu.late = self.sweep.late + self._sweep_of_gpu.late, []
        self._carry_kinds(changed)

    def _samples(self, *, is_audit: bool) -> list[tuple[ProbedElements, ProbedElements]] | None:
        """Return first and present samples: of the first group, and of one other by turns. None: a stamp is new."""
        if self._stamps is None:
            return None
        stamped = map(self._local, self._stamped) if is_audit else self._stamped.values()
        if torch_private.stamps(list(stamped)) != self._stamps:
            return None
        self._turn = self._turn % max(1, len(self._groups) - 1) + 1
        due = self._groups if is_audit else self._groups[:1] + self._groups[self._turn : self._turn + 1]
        return [(it.first, it.sampler.take()) for it in due]

    def _lasts(self, group: _Group) -> bool:
        """Return whether the next plan can keep a group. Frozen weights are too many to look at each one again."""
        names = [it for it in group.names if it in self._idle and it in self._weights]
        return len(names) == SAMPLED and group.is_unchanged(list(map(self._local, names)))

    def _grouped(self) -> set[str]:
        return {name for it in self._groups for name in it.names}

    def _has_changed(self, name: str, files: memory.MappedFiles, has_time: Callable[[], bool]) -> bool:
        """Compare the stamp and the sample of a tensor, or take them. Only a new stamp makes this read more."""
        idle = self._idle[name]
        if (idle.is_rarely_checked and idle.stamp is not None) or not tensors.is_readable(tensor := self._local(name)):
            return False
        old, idle.stamp, form = idle.stamp, torch_private.stamp(tensor), (tensor.shape, tensor.dtype)
        if old is None:
            # from_pretrained() maps its weights, and an average of them changes through `.data`.
            idle.is_mapped, idle.form = name not in self._weights and tensor in files, form
            idle.is_rarely_checked &= not idle.is_mapped
            idle.readings = None if idle.is_mapped else Readings(memory.slices_in(tensor))
            idle.sample = None if idle.is_mapped or idle.is_rarely_checked else tensors.sample(tensor).clone()
            return False
        if idle.readings is None or idle.sample is None:
            return old != idle.stamp
        idle.alarms += old != idle.stamp
        if idle.alarms >= ALARMS or idle.form != form:
            return True
        if not self._has_its_sample(name):
            self.sweep.late += [name] * (old == idle.stamp and name in self._by_turns)
            return True
        for at, first in enumerate(idle.readings.first) if old != idle.stamp else ():
            if first is None or (at and not has_time()):  # it may only have moved, and then its turn will show the rest
                return old[1] != idle.stamp[1]
            if first != memory.slice_checksum(tensor, at):
                return True
        return False

    def _begin(self, names: list[str], has_time: Callable[[], bool]) -> list[str]:
        """Make first readings, of the smallest tensors first. Return those that still lack one."""
        found = {name: it for name in names if name in self._idle and (it := self._idle[name].readings)}
        local = {name: self._local(name) for name, it in found.items() if not it.are_whole}
        size = 0
        for name, tensor in sorted(local.items(), key=lambda it: it[1].nbytes):
            if tensors.is_readable(tensor) and ((size := size + tensor.nbytes) <= SWEPT_BYTES or has_time()):
                found[name].begin(partial(memory.slice_checksum, tensor), has_time)
        return [it for it in local if not found[it].are_whole]

    def _plan(self) -> None:
        found = {name: it for name in self._idle if tensors.is_readable(it := self._local(name))}
        self._absent = [it for it in self._idle if it not in found]
        self._stamped = {name: it for name, it in found.items() if not self._idle[name].is_rarely_checked}
        self._stamps = torch_private.stamps(list(self._stamped.values()))
        grouped = self._grouped()
        loose = [it for it in self._stamped if it not in grouped and not self._idle[it].is_mapped]
        loose.sort(key=self._weights.__contains__)
        starts = range(0, len(loose), SAMPLED)
        self._groups[:0] = (_Group({it: found[it] for it in loose[at : at + SAMPLED]}) for at in starts)
        self._by_turns = self._grouped().difference(self._groups[0].names) if len(self._groups) > 2 else set()
        find = partial(TensorWatch._find, weakref.proxy(self))  # a cycle would keep the model until a collection
        plans: dict[Sweep, list[Comparison]] = {self.sweep: [], self.sweep_of_weights: [], self._sweep_of_gpu: []}
        for name, it in found.items():
            if readings := self._idle[name].readings:
                of_host = self.sweep_of_weights if name in self._weights else self.sweep
                comparison = Comparison(name, max(it.nbytes, TENSOR_BYTES), partial(find, name), len(readings.first))
                plans[of_host if it.is_cpu else self._sweep_of_gpu].append(comparison)
        for sweep, plan in plans.items():
            sweep.plan(plan)

    def _find(self, name: str, at: int) -> str:
        """Return the name of a tensor if this slice has changed, and neither its stamp nor its sample shows that."""
        idle = self._idle.get(name)
        if idle is None or idle.readings is None or not tensors.is_readable(tensor := self._local(name)):
            return ""
        if idle.stamp != (stamp := torch_private.stamp(tensor)):
            is_unknown = idle.readings.first[at] is None and idle.stamp is not None and idle.stamp[1] != stamp[1]
            if not idle.is_rarely_checked or is_unknown or idle.form != (tensor.shape, tensor.dtype):
                return name * idle.is_rarely_checked
        if idle.readings.hold(at, memory.slice_checksum(tensor, at)):
            return ""
        return name if name in self._by_turns or self._has_its_sample(name) else ""  # otherwise `look` sees it in time

    def _has_its_sample(self, name: str) -> bool:
        sample, now = self._idle[name].sample, tensors.sample(self._local(name))
        return sample is None or tensors.same_bits(sample, now.to(sample.device))

    def _carry_kinds(self, changed: list[str]) -> None:
        kinds = {self._kind_of(it) for it in changed if self._idle[it].family}
        alike = [name for name, it in self._idle.items() if not it.is_mapped] if kinds else []
        self.carry([*changed, *(it for it in alike if self._kind_of(it) in kinds)])

    def _local(self, name: str) -> Tensor:
        return shards.local_of(self.all[name])

    def _kind_of(self, name: str) -> tuple[object, ...]:
        return self._idle[name].family, self.all[name].dtype, self.all[name].ndim
