"""Put back the values that all ranks share, if a step breaks before its optimizers have changed parameters.

Small values are copied in each step. rdzv.state.changes follows the large tensors.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from typing import Any

import torch

from rdzv.compat import torch_private
from rdzv.inprocess.attributes import SharedAttributes
from rdzv.state import modules
from rdzv.state.changes import LargeTensors, overwrite
from rdzv.state.modules import Parts
from rdzv.state.tensors import is_plain, same_bits
from rdzv.state.values import LARGE_BYTES, copied, fill_content, is_optimizer, mapped, read_content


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
            if not is_plain(it):
                self._others.append((it, it.detach().clone()))
            elif it.nbytes >= LARGE_BYTES:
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


class SmallValues:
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
            if is_optimizer(value):
                self._groups.append((value, [(it, list(it["params"]), _settings(it)) for it in value.param_groups]))
            elif not isinstance(value, torch.nn.Module):
                tensors.clear()
                content, copies = mapped(read_content(value), keep), _Copies(tensors)
                if follow is not None or not copies.large:
                    self._values.append((name, value, content, copies))
                if follow is not None and copies.large:
                    follow(name, copies.large)

    def put_back(self, holder: MutableMapping[str, Any]) -> None:
        for optimizer, groups in self._groups:
            optimizer.param_groups[:] = [group for group, _, _ in groups]
            for group, members, settings in groups:
                group["params"][:] = members
                group.update({name: fill_content(group.get(name), value) for name, value in settings.items()})
        for name, value, content, copies in self._values:
            holder[name] = fill_content(value, _with_copies(content, copies))
            torch_private.forget_unscaling(value)


def _with_copies(content: Any, copies: _Copies) -> Any:
    by_id = {id(tensor): copy for tensor, copy in copies}
    return mapped(content, lambda it: by_id[id(it)].clone() if id(it) in by_id else it)


def _settings(group: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of a group of parameters, like the learning rate, which schedulers change."""
    return {name: copied(value, torch.clone) for name, value in group.items() if name != "params"}


class Undo:
    """Everything that all ranks share, as it was at the beginning of a step."""

    def __init__(
        self, values: Mapping[str, Any], parts: Parts, large: LargeTensors, attributes: SharedAttributes
    ) -> None:
        self._parts = parts
        self._attributes, self._changed = attributes, attributes.changed()
        self._large = large
        self._optimized = modules.optimized(filter(is_optimizer, values.values()))
        optimized = list(map(id, self._optimized))
        large.begin_step()
        rest = {name: it for name, it in values.items() if not isinstance(it, torch.Tensor) or id(it) not in optimized}
        self._snapshot = SmallValues(rest, large.follow)
        self._buffers = torch_private.buffers(parts.modules)
        lazy = torch.nn.parameter.UninitializedBuffer
        self._copies = _Copies([it for _, _, it in self._buffers if it is not None and type(it) is not lazy])
        large.follow("the buffers", self._copies.large)
        large.follow("the parameters", parts.others(optimized), are_parameters=True)

    def changed_buffers(self) -> list[torch.Tensor]:
        """Return the small buffers that have changed in this step so far."""
        return [it for it, copy in self._copies if is_plain(it) and not same_bits(copy, it)]

    def put_back(self, holder: MutableMapping[str, Any], *, keeps_gradients: bool) -> bool:
        """Return whether everything is as it was."""
        is_whole = self._large.put_back()
        for buffer, copy in self._copies:
            overwrite(buffer, copy)
        for module, name, buffer in self._buffers:
            if getattr(module, name) is not buffer:  # the module has assigned another tensor
                setattr(module, name, buffer)
        if not keeps_gradients:
            for parameter in (*self._parts.parameters, *self._optimized):
                parameter.grad = None
        self._parts.modes.put_back()
        self._attributes.put_back(self._changed)
        self._snapshot.put_back(holder)
        return is_whole
