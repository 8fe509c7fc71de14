"""Put back the values that all ranks share, if a step breaks before its optimizers have changed parameters.

Small values are copied in each step. A large tensor is copied only if it is known to change before the optimizers do.
So a constant table costs nothing in a step, and neither does an average that is updated after `optimizer.step()`.
torch counts most changes of a tensor, but not those through `.data`. To find these, steps 1, 2, 4, 8 and so on of a
process compare the elements.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, MutableMapping
from typing import Any

import torch

from rdzv.inprocess import contents, torch_private
from rdzv.inprocess.layout import Parts
from rdzv.inprocess.transfer import has_own_elements

AUDIT_EVERY = 4096  # steps, after the powers of two
SAMPLE = 1024  # elements that are compared of a large parameter or average, which may not fit into memory twice


def is_audit(count: int) -> bool:
    """Return whether the step with this number, from 1 on, makes checks that cost too much for each step."""
    return count & (count - 1) == 0 or count % AUDIT_EVERY == 0


class _Followed:
    """One tensor that no optimizer has, from step to step."""

    __slots__ = ("changes_early", "copy", "is_compared", "sample", "stamp", "tensor")

    def __init__(self) -> None:
        self.changes_early = False  # before the optimizers
        self.release()

    def release(self) -> None:
        self.tensor: Any = None
        self.stamp: tuple[int, int] | None = None  # at the beginning of the step
        self.copy: torch.Tensor | None = None  # of the elements with this stamp
        self.sample: torch.Tensor | None = None
        self.is_compared = False

    def begin(self, tensor: torch.Tensor, *, audits: bool, is_parameter: bool) -> None:
        stamp = torch_private.stamp(tensor)
        self.is_compared = not self.changes_early and (audits or self.stamp is None)
        changes_late = self.stamp not in (None, stamp)
        if self.is_compared and (is_parameter or changes_late) and tensor.nbytes >= contents.LARGE_BYTES:
            self.copy, self.sample = None, _sample(tensor)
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
        return not (_equal(self.sample, _sample(self.tensor)) if self.copy is None else _equal(self.copy, self.tensor))

    def put_back(self) -> bool:
        """Return False if the tensor has changed, and there is no copy."""
        self.changes_early = self.changes_early or self.has_changed()
        if self.changes_early and self.copy is not None and self.copy.shape == self.tensor.shape:
            _overwrite(self.tensor, self.copy)
            return True
        return not self.changes_early


def _sample(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().reshape(-1)[:: max(1, tensor.numel() // SAMPLE) | 1].clone()


def _equal(one: Any, other: torch.Tensor) -> bool:
    return bool(torch.equal(one, other)) or contents.bytes_of(one) == contents.bytes_of(other)  # NaN


def _overwrite(tensor: torch.Tensor, copy: torch.Tensor) -> None:
    if has_own_elements(tensor):
        with torch.inference_mode(tensor.is_inference()), torch.no_grad():
            tensor.copy_(copy)


class LargeTensors:
    """The large tensors of a state, and its parameters that no optimizer has."""

    def __init__(self) -> None:
        self._all: dict[str, list[_Followed]] = {}  # by owner, in the order in which each step finds them
        self._present: list[_Followed] = []
        self._steps = 0

    def begin_step(self) -> None:
        self._steps += 1
        self._present = []

    def follow(self, owner: str, tensors: list[torch.Tensor], *, are_parameters: bool = False) -> None:
        followed, audits = self._all.get(owner, []), is_audit(self._steps)
        if len(followed) != len(tensors):
            followed = self._all[owner] = [_Followed() for _ in tensors]
        for it, tensor in zip(followed, tensors, strict=True):
            it.begin(tensor, audits=audits, is_parameter=are_parameters)
        self._present += followed

    def learn(self) -> None:
        """Record which tensors have changed in this step so far. Later steps copy them."""
        for it in self._present:
            if not it.changes_early and it.has_changed():
                it.changes_early = True

    def can_put_back(self) -> bool:
        return all(it.copy is not None or not it.has_changed() for it in self._present)

    def put_back(self) -> bool:
        """Return whether all are as they were at the beginning of the step."""
        return all([it.put_back() for it in self._present])  # noqa: C419  # each one must be put back

    def release(self) -> None:
        """Let go of all tensors, which are about to be overwritten or made again."""
        self._present = []
        for followed in self._all.values():
            for it in followed:
                it.release()


class Snapshot:
    """Plain values, objects like schedulers, and the groups of optimizers with their settings.

    `follow` gets the name of a value and its large tensors, which are not copied. None: such values are left out.
    """

    def __init__(self, values: Mapping[str, Any], follow: Callable[[str, list[torch.Tensor]], None] | None) -> None:
        self._values: list[tuple[str, Any, Any]] = []
        self._groups: list[tuple[torch.optim.Optimizer, list[tuple[dict[str, Any], list[Any], dict[str, Any]]]]] = []
        large: list[torch.Tensor] = []

        def keep(tensor: torch.Tensor) -> torch.Tensor:
            large.append(tensor)
            return tensor

        for name, value in values.items():
            if contents.is_optimizer(value):
                self._groups.append((value, [(it, list(it["params"]), _settings(it)) for it in value.param_groups]))
            elif not isinstance(value, torch.nn.Module):
                content = contents.copied(contents.read(value), keep)
                if follow is not None or not large:
                    self._values.append((name, value, content))
                if follow is not None and large:
                    follow(name, large)
                large = []

    def put_back(self, holder: MutableMapping[str, Any]) -> None:
        for optimizer, groups in self._groups:
            optimizer.param_groups[:] = [group for group, _, _ in groups]
            for group, members, settings in groups:
                group["params"][:] = members
                group.update({name: contents.fill(group.get(name), value) for name, value in settings.items()})
        for name, value, content in self._values:
            holder[name] = contents.fill(value, contents.copied(content, lambda tensor: tensor))
            torch_private.forget_unscaling(value)


def _settings(group: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of a group of parameters, like the learning rate, which schedulers change."""
    return {name: contents.copied(value, torch.clone) for name, value in group.items() if name != "params"}


class Undo:
    """Everything that all ranks share, as it was at the beginning of a step."""

    def __init__(self, values: Mapping[str, Any], parts: Parts, large: LargeTensors) -> None:
        self._parts = parts
        self._large = large
        self._optimized = [
            parameter
            for value in values.values()
            if contents.is_optimizer(value)
            for group in value.param_groups
            for parameter in group["params"]
        ]
        optimized = set(map(id, self._optimized))
        large.begin_step()
        self._snapshot = Snapshot({name: it for name, it in values.items() if id(it) not in optimized}, large.follow)
        self._buffers = torch_private.buffers(parts.modules)
        self._copies: list[tuple[torch.Tensor, torch.Tensor]] = []
        followed = []
        for _, _, buffer in self._buffers:
            if contents.is_large(buffer):
                followed.append(buffer)
            elif buffer is not None and not isinstance(buffer, torch.nn.parameter.UninitializedBuffer):
                self._copies.append((buffer, buffer.detach().clone()))
        large.follow("the buffers", followed)
        others = [it for it in parts.parameters if id(it) not in optimized and type(it) is torch.nn.Parameter]
        large.follow("the parameters", list(filter(contents.is_plain_tensor, others)), are_parameters=True)

    def changed_buffers(self) -> list[torch.Tensor]:
        """Return the small buffers that have changed in this step so far."""
        return [it for it, copy in self._copies if contents.is_plain_tensor(it) and not _equal(copy, it)]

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
        self._snapshot.put_back(holder)
        return is_whole
