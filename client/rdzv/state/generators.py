"""Read and set generators of random numbers: the default ones of torch, Python and numpy, and a script's own."""

from __future__ import annotations

import random
import struct
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, TypeAlias

import torch

from rdzv.compat import library_private, native, torch_private
from rdzv.compat.swallowed import suppress
from rdzv.state import accelerators

# By library. Checkpoints have these bytes, so their layout must not change.
States: TypeAlias = dict[str, bytes]

_PYTHON = struct.Struct("<625I?d")  # Mersenne Twister with its position, and the next normal variate if there is one
_NUMPY = struct.Struct("<2496sI?d")
_TWISTER = 2500  # bytes of the words and the position of numpy's generator

_last_of_numpy: dict[bytes, bytes] = {}  # by these bytes


def read() -> States:
    states = of_host()
    if torch.cuda.is_initialized():
        states["cuda"] = _bytes(torch.cuda.get_rng_state())
    for kind, module in accelerators.in_use().items():
        with suppress(AttributeError, RuntimeError, TypeError):  # a plugin need not have it, and a rescue names that
            states[kind] = _bytes(module.get_rng_state().cpu().contiguous())
    for prefix, tracked in _trackers().items():
        states |= {prefix + name: _bytes(it.cpu()) for name, it in tracked.items() if torch.is_tensor(it)}
    return states


def _trackers() -> dict[str, dict[str, Any]]:
    """Return the states that libraries swap in for their tensor-parallel regions, by the prefix of their keys."""
    return {"dtensor ": torch_private.random_states_of_dtensor(), "megatron ": library_private.megatron_states()}


def of_host() -> States:
    """Return the states that a forked process can read too."""
    _, words, gauss = random.getstate()
    states = {"torch": _bytes(torch.get_rng_state()), "python": _PYTHON.pack(*words, gauss is not None, gauss or 0)}
    if (numpy := sys.modules.get("numpy.random")) is not None and (state := _of_numpy(numpy)):
        states["numpy"] = state
    return states


def _of_numpy(numpy: ModuleType) -> bytes:
    """Empty: the script has set another kind of generator, and can give that to the state."""
    generator: Any = numpy.get_bit_generator() if hasattr(numpy, "get_bit_generator") else None
    # get_state() takes 0.1 ms, and most steps draw nothing from numpy. A stored normal variate is not in these bytes.
    raw = native.bytes_at(generator.ctypes.state_address, _TWISTER) if type(generator) is numpy.MT19937 else b""
    if raw in _last_of_numpy:
        return _last_of_numpy[raw]
    _last_of_numpy.clear()
    if (state := numpy.get_state(legacy=False))["bit_generator"] != "MT19937":
        return b""
    packed = _NUMPY.pack(state["state"]["key"].tobytes(), state["state"]["pos"], state["has_gauss"], state["gauss"])
    if raw and not state["has_gauss"]:
        _last_of_numpy[raw] = packed
    return packed


def put(states: States) -> None:
    if "torch" in states:
        torch.set_rng_state(_as_tensor(states["torch"]))
    if "python" in states:
        *words, has_gauss, gauss = _PYTHON.unpack(states["python"])
        random.setstate((random.Random.VERSION, tuple(words), gauss if has_gauss else None))
    if "cuda" in states and torch.cuda.is_available():
        torch.cuda.set_rng_state(_as_tensor(states["cuda"]))
    for kind, module in accelerators.modules().items():
        if kind in states and module.is_available():
            module.set_rng_state(_as_tensor(states[kind]))
    for prefix, tracked in _trackers().items():
        tracked |= {name.removeprefix(prefix): _as_tensor(it) for name, it in states.items() if name.startswith(prefix)}
    if "numpy" in states:
        import numpy

        _last_of_numpy.clear()
        key, *rest = _NUMPY.unpack(states["numpy"])
        numpy.random.set_state(("MT19937", numpy.frombuffer(key, dtype=numpy.uint32), *rest))


def differ(one: States, other: States) -> bool:
    """Return whether numbers were drawn between two readings. A library may have been imported meanwhile."""
    return any(other.get(name, state) != state for name, state in one.items())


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


def _bytes(state: torch.Tensor) -> bytes:
    return native.bytes_at(state.data_ptr(), state.nbytes)


def _as_tensor(state: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(state), dtype=torch.uint8)
