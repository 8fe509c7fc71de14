"""The content of a value of a state: how to read it, copy it, compare it, and put it back into the same object."""

from __future__ import annotations

import copy
import ctypes
import dataclasses
import hashlib
import io
import pickle
import random
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from types import FunctionType, ModuleType
from typing import Any

import torch

from rdzv.inprocess import transfer

LARGE_BYTES = 64 << 10  # a smaller tensor is copied faster than its changes are followed
CONSTANT = frozenset({int, float, bool, str, bytes, type(None)})
_PLAIN = (torch.Tensor, torch.nn.Parameter)
_memcmp = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)(
    ("memcmp", ctypes.CDLL(None))
)


def has_state_dict(value: object) -> bool:
    return hasattr(value, "load_state_dict")


def is_optimizer(value: object) -> bool:
    return isinstance(value, torch.optim.Optimizer)


def is_model_or_optimizer(value: object) -> bool:
    return isinstance(value, torch.nn.Module | torch.optim.Optimizer)


def is_plain_tensor(value: Any) -> bool:
    """Return whether this is a tensor whose elements are in one block of this process's memory."""
    return type(value) in _PLAIN and value.layout is torch.strided and not value.is_quantized and not value.is_meta


def is_large(value: Any) -> bool:
    return is_plain_tensor(value) and value.nbytes >= LARGE_BYTES


def generator_functions(value: Any) -> tuple[Callable[[], Any], Callable[[Any], object]] | None:
    """Return the functions that read and set the state of a generator of random numbers. None: this is not one."""
    if isinstance(value, torch.Generator):
        return value.get_state, value.set_state
    if isinstance(value, random.Random):
        return value.getstate, value.setstate
    if (numpy := sys.modules.get("numpy.random")) is not None:
        if isinstance(value, numpy.RandomState):
            return value.get_state, value.set_state
        if isinstance(value, numpy.Generator):
            return lambda: value.bit_generator.state, lambda state: setattr(value.bit_generator, "state", state)
    return None


def read(value: Any) -> Any:
    """Return the content of a value. It may refer to the value's own tensors."""
    if has_state_dict(value):
        return value.state_dict()
    functions = generator_functions(value)
    return value if functions is None else functions[0]()


def fill(value: Any, content: Any) -> Any:
    """Return `value` with this content, because the script may have its own name for it. If it cannot be changed,
    return the content."""
    if value is content:
        pass
    elif has_state_dict(value):
        value.load_state_dict(content)
    elif (functions := generator_functions(value)) is not None:
        functions[1](read(content))  # workers of release 0.2 send the generator itself
    elif isinstance(value, torch.Tensor) and isinstance(content, torch.Tensor):
        if value.shape != content.shape or not transfer.has_own_elements(value) or value.grad_fn is not None:
            return content
        with torch.no_grad():
            value.copy_(content)
    elif type(value) is not type(content) or not _fill_same_type(value, content):
        return content
    return value


def _fill_same_type(value: Any, content: Any) -> bool:
    """Return whether the value could be changed."""
    if isinstance(value, list | deque | bytearray):
        value.clear()
        value.extend(content)
    elif isinstance(value, dict | set):
        value.clear()
        value.update(content)
    elif (numpy := sys.modules.get("numpy")) is not None and isinstance(value, numpy.ndarray):
        if (value.shape, value.dtype, value.flags.writeable) != (content.shape, content.dtype, True):
            return False
        value[...] = content
    elif _is_record(value):
        vars(value).clear()
        vars(value).update(vars(content))
    else:
        return False
    return True


def _is_record(value: object) -> bool:
    """Return whether this is an object that can be changed, and that consists of its attributes."""
    kind = type(value)
    if not hasattr(value, "__dict__") or isinstance(value, type | Enum | FunctionType | ModuleType):
        return False
    if dataclasses.is_dataclass(kind):
        return kind.__hash__ is None or kind.__hash__ is object.__hash__  # a frozen one has a hash of its fields
    return kind.__name__ == "SimpleNamespace" or (
        kind.__new__ is object.__new__ and not hasattr(kind, "__slots__") and not hasattr(kind, "__setstate__")
    )


def copied(content: Any, keep: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    """Return a deep copy. `keep` returns what stands for a large tensor in it."""
    # deepcopy refuses a tensor with a gradient function, like a loss.
    return mapped(content, lambda tensor: keep(tensor) if is_large(tensor) else tensor.detach().clone())


def mapped(content: Any, replace: Callable[[torch.Tensor], object]) -> Any:
    """Return a deep copy in which `replace` has returned what stands for each tensor."""
    kind = type(content)
    if kind in CONSTANT:  # a list can have one for each step so far
        return content
    if isinstance(content, torch.Tensor):
        return replace(content)
    if isinstance(content, dict):
        parts = {name: replace(it) if type(it) in _PLAIN else mapped(it, replace) for name, it in content.items()}
        return parts if kind is dict else _fill_mapping(transfer.empty_like(content), parts)
    if kind in (list, tuple):
        return kind([replace(it) if type(it) in _PLAIN else mapped(it, replace) for it in content])
    return copy.deepcopy(content)


def _fill_mapping(empty: dict[Any, Any], parts: dict[Any, Any]) -> dict[Any, Any]:
    empty.update(parts)
    return empty


def bytes_of(tensor: torch.Tensor) -> bytes:
    """Return the elements of a plain tensor. This needs no numpy."""
    block = tensor.detach().resolve_conj().resolve_neg().cpu().contiguous()
    return ctypes.string_at(block.data_ptr(), block.nbytes)


def same_bits(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Return whether two plain tensors have the same elements, also if some are NaN."""
    if (one.shape, one.dtype, one.device) != (other.shape, other.dtype, other.device):
        return False
    if all(it.is_cpu and it.is_contiguous() and not it.is_conj() and not it.is_neg() for it in (one, other)):
        return not _memcmp(one.data_ptr(), other.data_ptr(), one.nbytes)  # torch.equal takes twice as long
    return bool(torch.equal(one, other)) or bytes_of(one) == bytes_of(other)


def _tensor(content: bytes, dtype: torch.dtype, shape: tuple[int, ...], device: str) -> torch.Tensor:
    if not content:
        return torch.empty(shape, dtype=dtype, device=device)
    return torch.frombuffer(bytearray(content), dtype=dtype).reshape(shape).to(device)


class _Pickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        # torch's own way takes a tenth of a millisecond, and names the sender's GPU.
        if is_plain_tensor(value):
            return _tensor, (bytes_of(value), value.dtype, tuple(value.shape), value.device.type)
        return NotImplemented


def encode(content: Any) -> bytes:
    """Return bytes for `pickle.loads`. Equal contents give equal bytes, as far as pickle allows."""
    file = io.BytesIO()
    pickler = _Pickler(file, 4)
    pickler.fast = True  # no memo, whose entries depend on which objects are the same
    try:
        pickler.dump(content)
    except (ValueError, RecursionError):  # it contains itself
        file = io.BytesIO()
        _Pickler(file, 4).dump(content)
    return file.getvalue()


def digest(content: Any, *, with_weights: bool = True) -> bytes:
    """Return a digest for comparisons between workers. It leaves out large tensors, and without `with_weights` all
    tensors of floating-point numbers."""

    def canonical(part: Any) -> Any:
        if type(part) in CONSTANT:
            return part
        if isinstance(part, torch.Tensor):
            is_compared = with_weights or not part.dtype.is_floating_point
            return part if is_compared and is_plain_tensor(part) and not is_large(part) else None
        if isinstance(part, dict):
            return [(name, canonical(part[name])) for name in sorted(part, key=repr)]
        if isinstance(part, set | frozenset):
            return sorted(encode(canonical(it)) for it in part)
        if type(part) in (list, tuple):
            return [canonical(it) for it in part]
        return canonical(vars(part)) if _is_record(part) else part

    with suppress(pickle.PicklingError, TypeError, AttributeError, RecursionError):  # a transfer reports these
        return hashlib.blake2b(encode(canonical(content)), digest_size=8).digest()
    return b""
