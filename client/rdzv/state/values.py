"""The content of a value of a state: how to read it, copy it, compare it, and put it back into the same object."""

from __future__ import annotations

import copy
import dataclasses
import hashlib
import io
import pickle
import sys
from collections import deque
from collections.abc import Callable
from enum import Enum
from types import FunctionType, ModuleType
from typing import Any, TypeAlias

import torch

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.state import tensors
from rdzv.state.generators import generator_functions
from rdzv.state.tensors import CONSTANT, PLAIN

Rebuild: TypeAlias = Callable[[bytes, torch.dtype, tuple[int, ...], str], torch.Tensor]

LARGE_BYTES = 64 << 10  # a smaller tensor is copied faster than its changes are followed


def has_state_dict(value: object) -> bool:
    return hasattr(value, "load_state_dict")


def is_optimizer(value: object) -> bool:
    return isinstance(value, torch.optim.Optimizer)


def is_model_or_optimizer(value: object) -> bool:
    return isinstance(value, torch.nn.Module | torch.optim.Optimizer)


def is_large(value: Any) -> bool:
    return tensors.is_plain(value) and value.nbytes >= LARGE_BYTES


def read_content(value: Any) -> Any:
    """Return the content of a value. It may refer to the value's own tensors."""
    if has_state_dict(value):
        return value.state_dict()
    functions = generator_functions(value)
    return value if functions is None else functions[0]()


def fill_content(value: Any, content: Any) -> Any:
    """Return `value` with this content, because the script may have its own name for it. If it cannot be changed,
    return the content."""
    if value is content:
        pass
    elif has_state_dict(value):
        value.load_state_dict(content)
    elif (functions := generator_functions(value)) is not None:
        functions[1](read_content(content))  # the copy of an optimizer's settings has the generator itself
    elif isinstance(value, torch.Tensor) and isinstance(content, torch.Tensor):
        if value.shape != content.shape or not tensors.has_own_elements(value) or value.grad_fn is not None:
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
    is_plain = kind.__new__ is object.__new__ and not hasattr(kind, "__slots__") and not hasattr(kind, "__setstate__")
    return is_plain or kind.__name__ == "SimpleNamespace"


def copied(content: Any, keep: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    """Return a deep copy. `keep` returns what stands for a large tensor in it."""
    # deepcopy refuses a tensor with a gradient function, like a loss.
    return mapped(content, lambda tensor: keep(tensor) if is_large(tensor) else tensor.detach().clone())


def snapshot(content: Any) -> Any:
    """Return a deep copy that shares the tensors which are not small. numpy's scalars become Python's, because
    `torch.load(weights_only=True)` refuses them."""

    def other(value: Any) -> Any:
        is_scalar = type(value).__module__ == "numpy" and getattr(value, "ndim", 1) == 0
        return value.item() if is_scalar else copy.deepcopy(value)

    return mapped(content, lambda it: it.detach().clone() if tensors.is_small(it) else it.detach(), other)


def mapped(
    content: Any, replace: Callable[[torch.Tensor], object], other: Callable[[Any], object] = copy.deepcopy
) -> Any:
    """Return a deep copy in which `replace` has returned what stands for each tensor, and `other` for each object."""
    kind = type(content)
    if kind in CONSTANT:
        return content
    if isinstance(content, torch.Tensor):
        return replace(content)
    if isinstance(content, dict):
        parts = {
            name: it if type(it) in CONSTANT else replace(it) if type(it) in PLAIN else mapped(it, replace, other)
            for name, it in content.items()
        }
        return parts if kind is dict else _fill_mapping(empty_like(content), parts)
    if kind not in (list, tuple):
        return other(content)
    if CONSTANT.issuperset(map(type, content)):  # a list can have one for each step so far
        return copy.copy(content)
    return kind([replace(it) if type(it) in PLAIN else mapped(it, replace, other) for it in content])


def empty_like(value: dict[Any, Any]) -> dict[Any, Any]:
    """Return an empty dictionary of this type, with the same attributes. That of a module's state has the versions of
    its parts."""
    empty = copy.copy(value)
    empty.clear()
    for name, attribute in getattr(value, "__dict__", {}).items():
        setattr(empty, name, attribute)
    return empty


def _fill_mapping(empty: dict[Any, Any], parts: dict[Any, Any]) -> dict[Any, Any]:
    empty.update(parts)
    return empty


def _on_cpu(content: bytes, dtype: torch.dtype, shape: tuple[int, ...], _: str) -> torch.Tensor:
    return tensors.from_bytes(content, dtype, shape)


class _Pickler(pickle.Pickler):
    rebuild: Rebuild

    def reducer_override(self, value: Any) -> Any:
        # torch's own way takes a tenth of a millisecond, and names the sender's GPU.
        if tensors.is_plain(value):
            return self.rebuild, (tensors.bytes_of(value), value.dtype, tuple(value.shape), value.device.type)
        return NotImplemented


def encode(content: Any, rebuild: Rebuild = _on_cpu) -> bytes:
    """Return bytes for `pickle.loads`. Equal contents give equal bytes, as far as pickle allows.

    The receiver calls `rebuild` with the elements, type, shape and kind of device of each tensor.
    """

    def dumped(*, has_memo: bool) -> bytes:
        pickler = _Pickler(file := io.BytesIO(), 4)
        pickler.rebuild, pickler.fast = rebuild, not has_memo
        pickler.dump(content)
        return file.getvalue()

    try:
        return dumped(has_memo=False)  # its entries depend on which objects are the same
    except (ValueError, RecursionError):  # it contains itself
        log_swallowed()
        return dumped(has_memo=True)


def digest(content: Any, rebuild: Rebuild = _on_cpu, *, with_weights: bool = True) -> bytes:
    """Return a digest for comparisons between workers. It leaves out large tensors, and without `with_weights` all
    tensors of floating-point numbers."""

    def canonical(part: Any) -> Any:
        if type(part) in CONSTANT:
            return part
        if isinstance(part, torch.Tensor):
            is_compared = with_weights or not part.dtype.is_floating_point
            return part if is_compared and tensors.is_plain(part) and not is_large(part) else None
        if isinstance(part, dict):
            return [(name, canonical(part[name])) for name in sorted(part, key=repr)]
        if isinstance(part, set | frozenset):
            return sorted(encode(canonical(it), rebuild) for it in part)
        if type(part) in (list, tuple):
            return [canonical(it) for it in part]
        return canonical(vars(part)) if _is_record(part) else part

    with suppress(pickle.PicklingError, TypeError, AttributeError, RecursionError):  # a transfer reports these
        return hashlib.blake2b(encode(canonical(content), rebuild), digest_size=8).digest()
    return b""
