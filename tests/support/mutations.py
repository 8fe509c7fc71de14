"""Changes the source of a function, to show that a test then fails."""

from __future__ import annotations

import inspect
import textwrap
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FunctionType
from typing import TypeAlias

Mutation: TypeAlias = tuple[Callable[..., object], str, str]  # a function, its guard, and the replacement


@contextmanager
def mutated(function: Callable[..., object], guard: str, instead: str) -> Iterator[None]:
    """Let `function` run with `instead` in place of `guard`, for every module that has imported it."""
    assert isinstance(function, FunctionType)
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(guard) == 1, f"{guard!r} is not in {function.__qualname__} once"
    space: dict[str, object] = {}
    future = "from __future__ import annotations\n"
    exec(compile(future + source.replace(guard, instead), function.__code__.co_filename, "exec"), space)
    changed = space[function.__name__]
    changed = changed.fget if isinstance(changed, property) else changed
    assert isinstance(changed, FunctionType)
    whole = function.__code__
    function.__code__ = changed.__code__
    try:
        yield
    finally:
        function.__code__ = whole
