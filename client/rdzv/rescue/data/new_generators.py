"""Describe a generator over a DataLoader that the first step has made, so that the next round can make it again."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from functools import partial
from types import GeneratorType
from typing import Any, NamedTuple

from rdzv.compat import bytecode, frames
from rdzv.observer import Uncarried, policy
from rdzv.rescue.data import loader_restart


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
    code, _ = frames.position_of(frame)
    outermost, *inner = value.__qualname__.split(".")  # type: ignore[attr-defined]  # it is a generator
    function: Any = frames.globals_of(frame).get(outermost)
    for name in inner:
        function = getattr(function, name, None)
    if began is None or bytecode.code_of(function) is not code or not inspect.isfunction(function):
        return None
    variables = frames.locals_of(frame)
    kept = variables.keys() - bytecode.variables_assigned_in(code)
    arguments = {name: variables[name] for name in frames.arguments_of(frame) if name in kept}
    frames.release_locals(variables)
    parameters = inspect.signature(function).parameters.values()
    if any(parameter.name not in arguments or parameter.kind is parameter.POSITIONAL_ONLY for parameter in parameters):
        return None
    return NewGenerator(partial(function, **arguments), loader_restart.inside(value)[0], began)


def make_again(call: partial[Any]) -> Any:
    """Return the generator of a saved `NewGenerator.call`. Raises Uncarried, so that a file runs no other function."""
    if not inspect.isgeneratorfunction(call.func):
        raise Uncarried("the script does not have its generator function")
    return call()
