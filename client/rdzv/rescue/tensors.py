"""Copy the small tensors of a state, and notice a change of the large ones, at a cost that each step can afford."""

from __future__ import annotations

import copy
import ctypes
import io
import pickle
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.nn import Module

from rdzv.rescue.folder import Refused

T = TypeVar("T")

SMALL = 16384  # elements; BatchNorm's statistics are far below
WHOLE = 4 << 20  # bytes up to which a fingerprint covers all of a tensor
PROBED = 4  # tensors of one group
SAMPLE = 16  # elements of a tensor
PLAIN = (type(None), bool, int, float, str, bytes)


def is_small(tensor: Tensor) -> bool:
    """Return whether each step copies this tensor."""
    return bool(tensor.numel() <= SMALL and tensor.layout == torch.strided)


def snapshot(value: Any) -> Any:
    """Return a copy of a value that shares only its large tensors. numpy's scalars become Python's."""
    if type(value) in PLAIN:
        return value
    if isinstance(value, Tensor):
        return value.detach().clone() if is_small(value) else value.detach()
    if isinstance(value, dict):
        result = copy.copy(value)
        for key, it in value.items():
            result[key] = snapshot(it)
        return result
    if type(value) in (list, tuple):  # a history of losses may be long
        is_flat = bool(value) and type(value[0]) in (int, float) and type(value[-1]) in (int, float)
        return copy.copy(value) if is_flat else type(value)(map(snapshot, value))
    return (
        value.item() if type(value).__module__ == "numpy" and getattr(value, "ndim", 1) == 0 else copy.deepcopy(value)
    )


def leaves(value: Any) -> Iterator[Tensor]:
    """Yield the tensors in nested dictionaries and lists."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, dict) or (isinstance(value, list | tuple) and value and type(value[0]) not in PLAIN):
        for it in list(value.values() if isinstance(value, dict) else value):
            yield from leaves(it)


def spread(items: Sequence[T]) -> list[T]:
    """Return a few items, with the first and the last: a change that has only begun, or nearly ended, shows there."""
    last = len(items) - 1
    return [items[at] for at in sorted({last * part // (PROBED - 1) for part in range(PROBED)})] if items else []


def groups_of(optimizer: Any) -> list[dict[str, Any]]:
    """Return the settings of an optimizer's groups, which schedules change outside of its update."""
    return [{name: snapshot(it) for name, it in group.items() if name != "params"} for group in optimizer.param_groups]


def state_of(optimizer: Any, groups: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the present state of an optimizer, with settings from `groups_of`."""
    state = optimizer.state_dict()
    return {**state, "param_groups": [now | then for now, then in zip(state["param_groups"], groups, strict=True)]}


def is_sharded(tensors: Iterable[Tensor]) -> bool:
    """Return whether any tensor is a part of a whole that other ranks complete: FSDP, tensor parallelism, ZeRO-3."""
    marks = ("device_mesh", "ds_id", "_fsdp_flattened", "_is_flat_param")
    return any(hasattr(it, name) for it in tensors for name in marks)


def sample(tensor: Tensor) -> Tensor:
    """Return a view of a few elements that are neighbours in memory. To read it, a GPU runs no kernel."""
    tensor = _dense(tensor)
    return tensor.detach().as_strided((min(1 if 0 in tensor.stride() else SAMPLE, tensor.numel()),), (1,))


def _dense(tensor: Tensor) -> Tensor:
    """Return the tensor, or the values of a sparse one."""
    if tensor.layout == torch.strided:
        return tensor
    return tensor._values() if tensor.is_sparse else tensor.values()


def fingerprint(tensor: Tensor) -> int:
    """Return a checksum of a tensor, or of a sample of a large one. It is too slow for each step."""
    if type(tensor) not in (Tensor, torch.nn.Parameter) or tensor.is_meta or tensor.is_nested:
        return 0  # such as quantized weights, whose elements are elsewhere
    return zlib.crc32(_bytes(tensor if _dense(tensor).nbytes < WHOLE else sample(tensor)))


def on_cpu(tensor: Tensor) -> Tensor:
    """Return the values of a tensor in host memory. For one with gaps, `cpu()` would run a kernel."""
    tensor = tensor.detach()
    if not tensor.is_cuda or tensor.layout != torch.strided or tensor.is_contiguous():
        return tensor.cpu()
    span = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.as_strided((span,), (1,)).cpu().as_strided(tensor.shape, tensor.stride())


class Probe:
    """Notices when tensors change. A change of a whole model, like a swap with its average, cannot escape it."""

    def __init__(self, sampled: Iterable[Tensor], whole: Iterable[Tensor] = ()) -> None:
        self._sampled = [(it, sample(it).clone()) for it in sampled]
        self._whole = [(it, it.clone()) for it in whole]

    def holds(self) -> bool:
        """Return whether nothing has changed. It waits for the present stream of a GPU."""
        pairs = [*((sample(it), seen) for it, seen in self._sampled), *self._whole]
        return all(_bytes(now) == _bytes(seen) for now, seen in pairs)


class ModuleTensors:
    """The tensors of a module that a checkpoint has. Walking through a model takes too long for each step."""

    def __init__(self, module: Module) -> None:
        self.module = module
        self.parameters = dict(module.named_parameters())
        trained = [it for it in self.parameters.values() if it.requires_grad]
        self._probed = spread(trained or list(self.parameters.values()))
        self._parts = dict(module.named_modules())
        self._buffers = [  # by their place, because a module may replace a buffer
            (f"{prefix}.{name}".lstrip("."), part._buffers, name)
            for prefix, part in self._parts.items()
            for name in part._buffers
            if name not in part._non_persistent_buffers_set
        ]

    def buffers(self, *, small: bool) -> dict[str, Tensor]:
        found = ((name, place.get(key)) for name, place, key in self._buffers)
        return {name: it for name, it in found if it is not None and is_small(it) is small}

    def transient_buffers(self) -> dict[str, Tensor]:
        """Return the buffers that no checkpoint has. Most are caches."""
        return {
            f"{prefix}.{name}".lstrip("."): it
            for prefix, part in self._parts.items()
            for name in part._non_persistent_buffers_set
            if (it := part._buffers.get(name)) is not None
        }

    def modes(self) -> bytes:
        """Return which parts are in training mode. A script may freeze its BatchNorm after some epochs."""
        return bytes([it.training for it in self._parts.values()])

    def put_modes(self, modes: bytes) -> None:
        if len(modes) == len(self._parts):
            for part, mode in zip(self._parts.values(), modes, strict=True):
                part.training = bool(mode)

    def probed(self) -> list[Tensor]:
        return [*self._probed, *spread(list(self.buffers(small=False).values()))]

    def put(self, saved: Mapping[str, Tensor]) -> None:
        """Overwrite parameters and buffers. Raises KeyError or RuntimeError if the module is another one."""
        places = {name: (place, key) for name, place, key in self._buffers}
        with torch.no_grad():
            for name, value in saved.items():
                if name in self.parameters:
                    self.parameters[name].copy_(value)
                    continue
                place, key = places[name]
                if place[key] is not None and place[key].shape == value.shape and value.layout == torch.strided:
                    place[key].copy_(value)
                else:
                    place[key] = value.to(self._probed[0].device if self._probed else "cpu", copy=True)


def pack(tensors: Mapping[str, Tensor]) -> list[tuple[list[tuple[str, tuple[int, ...]]], Tensor]]:
    """Return copies of many small tensors in a few flat ones. One copy for each would take a millisecond."""
    groups: dict[tuple[torch.dtype, torch.device], dict[str, Tensor]] = {}
    for name, it in tensors.items():
        groups.setdefault((it.dtype, it.device), {})[name] = it
    with torch.no_grad():
        return [
            (
                [(name, tuple(it.shape)) for name, it in group.items()],
                torch.cat([it.reshape(-1) for it in group.values()]),
            )
            for group in groups.values()
        ]


def unpack(packed: list[tuple[list[tuple[str, tuple[int, ...]]], Tensor]]) -> dict[str, Tensor]:
    found: dict[str, Tensor] = {}
    for layout, flat in packed:
        parts = flat.cpu().split([torch.Size(shape).numel() for _, shape in layout])
        found |= {name: part.view(shape).clone() for (name, shape), part in zip(layout, parts, strict=True)}
    return found


def to_bytes(value: Any) -> bytes:
    """Pickle a value. torch's own way takes ten times as long for a small tensor, and would keep its device."""
    file = io.BytesIO()
    _Pickler(file, pickle.HIGHEST_PROTOCOL).dump(value)
    return file.getvalue()


class _Pickler(pickle.Pickler):
    def reducer_override(self, it: Any) -> Any:
        return (
            (_tensor, (it.dtype, tuple(it.shape), _bytes(it)))
            if isinstance(it, Tensor) and it.layout == torch.strided
            else NotImplemented
        )


def _bytes(tensor: Tensor) -> bytes:
    tensor = on_cpu(_dense(tensor)).contiguous()
    if tensor.numel() and not tensor.data_ptr():
        raise Refused(f"it has a tensor without memory of its own ({type(tensor).__name__})")
    return ctypes.string_at(tensor.data_ptr(), tensor.nbytes) if tensor.numel() else b""


def _tensor(dtype: torch.dtype, shape: tuple[int, ...], data: bytes) -> Tensor:
    return (
        torch.frombuffer(bytearray(data), dtype=dtype).view(shape).clone() if data else torch.empty(shape, dtype=dtype)
    )
