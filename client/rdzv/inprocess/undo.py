"""Put back the values that all ranks share, if a step breaks before its optimizers have changed parameters.

Small values are copied in each step. A large tensor is copied only if it is known to change before the optimizers do.
So a constant table costs nothing in a step, and neither does an average that is updated after `optimizer.step()`.
torch counts most changes of a tensor, but not those through `.data`. To find these, steps 1, 2, 4, 8 and so on of a
process compare the elements.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from typing import Any

import torch

from rdzv.inprocess import attributes, contents, torch_private
from rdzv.inprocess.layout import Parts
from rdzv.inprocess.transfer import has_own_elements

AUDIT_EVERY = 4096  # steps, after the powers of two
SAMPLE = 1024  # elements that are compared of a large parameter or average, which may not fit into memory twice


def is_audit(count: int) -> bool:
    """Return whether the step with this number, from 1 on, makes checks that cost too much for each step."""
    return count & (count - 1) == 0 or count % AUDIT_EVERY == 0


class _Followed:
    """One tensor that no optimizer has, from step to step."""

    __slots__ = ("changes_early", "copy", "is_compared", "is_old", "sample", "stamp", "tensor")

    def __init__(self) -> None:
        self.changes_early = False  # before the optimizers
        self.release()

    def release(self) -> None:
        self.tensor: Any = None
        self.stamp: tuple[int, int] | None = None  # at the beginning of the step
        self.copy: torch.Tensor | None = None  # of the elements with this stamp
        self.sample: torch.Tensor | None = None
        self.is_compared = False
        self.is_old = False  # the copy is from an earlier step

    def begin(self, tensor: torch.Tensor, *, audits: bool, is_parameter: bool) -> None:
        stamp = torch_private.stamp(tensor)
        self.is_compared = not self.changes_early and (audits or self.stamp is None)
        changes_late, self.is_old = self.stamp not in (None, stamp), False
        if self.is_compared and self.stamp == stamp:
            earlier = self.sample if self.copy is None else sample(self.copy)
            changes_late = earlier is not None and not contents.same_bits(earlier, sample(tensor))
        if self.is_compared and (is_parameter or changes_late) and tensor.nbytes >= contents.LARGE_BYTES:
            self.copy, self.sample = None, sample(tensor)
        elif self.is_compared and not changes_late and self.copy is not None and self.stamp == stamp:
            self.is_old = True
        elif self.is_compared or self.changes_early:
            self._copy(tensor)
        elif stamp != self.stamp:
            self.copy = None
        self.tensor, self.stamp = tensor, stamp

    def _copy(self, tensor: torch.Tensor) -> None:
        old = self.copy
        if old is not None and (old.shape, old.dtype, old.device) == (tensor.shape, tensor.dtype, tensor.device):
            _overwrite(old, tensor)  # new memory takes ten times as long
        else:
            self.copy = tensor.detach().clone()

    def has_changed(self) -> bool:
        if torch_private.stamp(self.tensor) != self.stamp:
            return True
        if not self.is_compared:
            return False
        if self.copy is None:
            return self.sample is None or not contents.same_bits(self.sample, sample(self.tensor))
        return not contents.same_bits(self.copy, self.tensor)

    def put_back(self) -> bool:
        """Return False if the tensor has changed, and there is no copy."""
        self.changes_early = self.changes_early or self.has_changed()
        if self.is_old and self.changes_early and torch_private.stamp(self.tensor) == self.stamp:
            return False  # the change may be older than this step
        if self.changes_early and self.copy is not None and self.copy.shape == self.tensor.shape:
            _overwrite(self.tensor, self.copy)
            return True
        return not self.changes_early


def sample(tensor: torch.Tensor) -> torch.Tensor:
    """Return a copy of evenly spaced elements."""
    return tensor.detach().reshape(-1)[:: max(1, tensor.numel() // SAMPLE) | 1].clone()


def _overwrite(tensor: torch.Tensor, copy: torch.Tensor) -> None:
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
        self._tensors: list[torch.Tensor] = []
        self._stamps: tuple[list[int], list[int]] = [], []
        # None is copied or compared in this step, and `followed` lacks its tensors and stamps.
        self._is_calm = False
        self._has_copies = False

    def begin(self, tensors: list[torch.Tensor], *, audits: bool, are_parameters: bool) -> None:
        stamps = torch_private.stamps(tensors)
        if not self._is_calm or audits or (self._has_copies and stamps != self._stamps):
            for it, tensor in zip(self.each(), tensors, strict=True):
                it.begin(tensor, audits=audits, is_parameter=are_parameters)
            self._is_calm = not any(it.changes_early or it.is_compared for it in self.followed)
            self._has_copies = any(it.copy is not None for it in self.followed)
            for it in self.followed if self._is_calm else ():
                it.tensor = None  # the script may replace it
        self._tensors, self._stamps = tensors, stamps

    def each(self) -> list[_Followed]:
        if self._is_calm:
            for it, tensor, address, version in zip(self.followed, self._tensors, *self._stamps, strict=True):
                it.tensor, it.stamp = tensor, (address, version)
        self._is_calm = False
        return self.followed

    def suspects(self) -> list[_Followed]:
        """Return those that may have changed in this step."""
        return [] if self._is_calm and torch_private.stamps(self._tensors) == self._stamps else self.each()


class LargeTensors:
    """The large tensors of a state, and its parameters that no optimizer has."""

    def __init__(self) -> None:
        self._all: dict[str, _Owner] = {}
        self._present: list[_Owner] = []
        self._steps = 0

    def begin_step(self) -> None:
        self._steps += 1
        self._present = []

    def follow(self, name: str, tensors: list[torch.Tensor], *, are_parameters: bool = False) -> None:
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

    def changing_early(self) -> list[torch.Tensor]:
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


def _flat(tensors: list[torch.Tensor]) -> tuple[list[torch.Tensor], list[torch.Size], torch.Tensor]:
    shapes = [it.shape for it in tensors]
    with torch.no_grad():
        are_flat = set(map(len, shapes)) == {1}
        return tensors, shapes, torch.cat(tensors) if are_flat else torch_private.flat_copy(tensors)


class _Copies:
    """Copies of all tensors that are not `large`. One operation copies all of a type, because each has a fixed cost."""

    def __init__(self, tensors: Iterable[torch.Tensor]) -> None:
        self.large: list[torch.Tensor] = []
        self._others: list[tuple[torch.Tensor, torch.Tensor]] = []
        kinds = defaultdict(list)
        for it in tensors:
            if not contents.is_plain_tensor(it):
                self._others.append((it, it.detach().clone()))
            elif it.nbytes >= contents.LARGE_BYTES:
                self.large.append(it)
            else:
                kinds[it.dtype, it.is_cpu or it.device].append(it)
        self._flat = [_flat(small) for small in kinds.values()]

    def __iter__(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield each tensor with its copy."""
        yield from self._others
        for small, shapes, flat in self._flat:
            for it, shape, part in zip(small, shapes, flat.split([shape.numel() for shape in shapes]), strict=True):
                yield it, part.view(shape)


class Snapshot:
    """Plain values, objects like schedulers, and the groups of optimizers with their settings.

    `follow` gets the name of a value and its large tensors, which are not copied. None: such values are left out.
    """

    def __init__(self, values: Mapping[str, Any], follow: Callable[[str, list[torch.Tensor]], None] | None) -> None:
        self._values: list[tuple[str, Any, Any, _Copies]] = []
        self._groups: list[tuple[torch.optim.Optimizer, list[tuple[dict[str, Any], list[Any], dict[str, Any]]]]] = []
        tensors: list[torch.Tensor] = []

        def keep(tensor: torch.Tensor) -> torch.Tensor:
            tensors.append(tensor)
            return tensor

        for name, value in values.items():
            if contents.is_optimizer(value):
                self._groups.append((value, [(it, list(it["params"]), _settings(it)) for it in value.param_groups]))
            elif not isinstance(value, torch.nn.Module):
                tensors.clear()
                content, copies = contents.mapped(contents.read(value), keep), _Copies(tensors)
                if follow is not None or not copies.large:
                    self._values.append((name, value, content, copies))
                if follow is not None and copies.large:
                    follow(name, copies.large)

    def put_back(self, holder: MutableMapping[str, Any]) -> None:
        for optimizer, groups in self._groups:
            optimizer.param_groups[:] = [group for group, _, _ in groups]
            for group, members, settings in groups:
                group["params"][:] = members
                group.update({name: contents.fill(group.get(name), value) for name, value in settings.items()})
        for name, value, content, copies in self._values:
            holder[name] = contents.fill(value, _with_copies(content, copies))
            torch_private.forget_unscaling(value)


def _with_copies(content: Any, copies: _Copies) -> Any:
    by_id = {id(tensor): copy for tensor, copy in copies}
    return contents.mapped(content, lambda it: by_id[id(it)].clone() if id(it) in by_id else it)


def _settings(group: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of a group of parameters, like the learning rate, which schedulers change."""
    return {name: contents.copied(value, torch.clone) for name, value in group.items() if name != "params"}


class Undo:
    """Everything that all ranks share, as it was at the beginning of a step."""

    def __init__(self, values: Mapping[str, Any], parts: Parts, large: LargeTensors) -> None:
        self._parts = parts
        self._attributes = [vars(module).copy() for module in parts.modules]
        self._large = large
        self._optimized = [
            parameter
            for value in values.values()
            if contents.is_optimizer(value)
            for group in value.param_groups
            for parameter in group["params"]
        ]
        optimized = list(map(id, self._optimized))
        large.begin_step()
        rest = {name: it for name, it in values.items() if not isinstance(it, torch.Tensor) or id(it) not in optimized}
        self._snapshot = Snapshot(rest, large.follow)
        self._buffers = torch_private.buffers(parts.modules)
        lazy = torch.nn.parameter.UninitializedBuffer
        self._copies = _Copies([it for _, _, it in self._buffers if it is not None and type(it) is not lazy])
        large.follow("the buffers", self._copies.large)
        large.follow("the parameters", parts.others(optimized), are_parameters=True)

    def changed_buffers(self) -> list[torch.Tensor]:
        """Return the small buffers that have changed in this step so far."""
        return [it for it, copy in self._copies if contents.is_plain_tensor(it) and not contents.same_bits(copy, it)]

    def put_back(self, holder: MutableMapping[str, Any], *, keeps_gradients: bool) -> bool:
        """Return whether everything is as it was."""
        is_whole = self._large.put_back()
        for buffer, copy in self._copies:
            _overwrite(buffer, copy)
        for module, name, buffer in self._buffers:
            if getattr(module, name) is not buffer:  # the module has assigned another tensor
                setattr(module, name, buffer)
        if not keeps_gradients:
            for parameter in (*self._parts.parameters, *self._optimized):
                parameter.grad = None
        self._parts.put_back_modes()
        for module, before in zip(self._parts.modules, self._attributes, strict=True):
            attributes.put_back(module, before)
        self._snapshot.put_back(holder)
        return is_whole
