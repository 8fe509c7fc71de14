"""Describe how to make a generator again: one that the first step has made, or one that a repair must read again."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from functools import partial
from types import FrameType, FunctionType, GeneratorType
from typing import Any, NamedTuple

from rdzv.compat import bytecode, frames, heap
from rdzv.rescue.observer import Uncarried
from rdzv.rescue.worker.data import cursors, loader_restart
from rdzv.state import policy


class NewGenerator(NamedTuple):
    call: partial[Any]  # makes another one
    batches: Any  # the iterator of its loader
    began: Mapping[str, Any]  # see `loader_restart.begin`


def describe(value: object) -> NewGenerator | None:
    """Return None for any other value, and for a generator whose function or arguments are not known."""
    frame = frames.of_generator(value) if type(value) is GeneratorType else None
    if frame is None or policy.is_library(frames.module_of(frame)):
        return None
    if len(iterations := loader_restart.read(value)) != 1:
        return None
    [(_, _, began)] = iterations
    call = _call_of(frame, [_named_function(value, frame)])
    if began is None or call is None:
        return None
    return NewGenerator(call, loader_restart.inside(value)[0], began)


def call_of_unread(value: object) -> partial[Any] | None:
    """Return what makes an equal generator in this process. None: it has begun, or it uses up another iterator."""
    if type(value) is not GeneratorType or inspect.getgeneratorstate(value) != inspect.GEN_CREATED:
        return None
    frame = frames.of_generator(value)
    if frame is None or len(cursors.nested(value)) > 1:
        return None
    # A generator refers to its function only since Python 3.11.
    return _call_of(frame, [*heap.referents(value), _named_function(value, frame)])


def _named_function(generator: Any, frame: FrameType) -> object:
    outermost, *inner = generator.__qualname__.split(".")
    function = frames.globals_of(frame).get(outermost)
    for name in inner:
        function = getattr(function, name, None)
    return function


def _call_of(frame: FrameType, candidates: list[Any]) -> partial[Any] | None:
    code, _ = frames.position_of(frame)
    functions = (found for found in candidates if type(found) is FunctionType and bytecode.code_of(found) is code)
    if (function := next(functions, None)) is None:
        return None
    variables = frames.locals_of(frame)
    kept = set(variables).difference(bytecode.variables_assigned_in(code))
    arguments = {name: variables[name] for name in frames.arguments_of(frame) if name in kept}
    frames.release_locals(variables)
    parameters = inspect.signature(function).parameters.values()
    if any(parameter.name not in arguments or parameter.kind is parameter.POSITIONAL_ONLY for parameter in parameters):
        return None
    return partial(function, **arguments)


def make_again(call: partial[Any]) -> Any:
    """Return the generator of a saved `NewGenerator.call`. Raises Uncarried, so that a file runs no other function."""
    if not inspect.isgeneratorfunction(call.func):
        raise Uncarried("the script does not have its generator function")
    return call()
