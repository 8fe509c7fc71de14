"""The functions with which a script changes a file during a training, and the paths of each call."""

from __future__ import annotations

import enum
import os
import shutil
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch

from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker.process import os_functions
from rdzv.rescue.worker.torch_hooks import TorchHooks

TORCH_SAVE = "torch.save"


class Effect(enum.Flag):
    REMOVES = enum.auto()
    REMOVES_EMPTY = enum.auto()  # a folder
    CREATES = enum.auto()  # a folder or a link
    MOVES = enum.auto()
    COPIES = enum.auto()
    SAVES = enum.auto()
    LOADS = enum.auto()


class _Argument(NamedTuple):
    position: int
    keyword: str


class _Function(NamedTuple):
    owner: Any
    name: str
    effect: Effect
    path: _Argument
    source: _Argument | None = None


class FileCall(NamedTuple):
    """A call that has not run yet."""

    name: str  # with that of its module
    effect: Effect
    path: str  # the target of a move, a copy or a link
    source: str
    run: Callable[[], Any]


def follow(hooks: TorchHooks, effects: Effect, handle: Callable[[FileCall], Any]) -> None:
    """Let `handle` stand for each call that has one of these effects on a path."""
    for function in _functions():
        if not function.effect & effects:
            continue
        stand_in = partial(_call, function, handle)
        if function.owner is os:
            os_functions.replace(hooks, function.name, stand_in)
        else:
            hooks.replace(function.owner, function.name, stand_in)


def _functions() -> Iterator[_Function]:
    path = _Argument(0, "path")
    source = _Argument(0, "src")
    target = _Argument(1, "dst")
    for owner, name in ((os, "remove"), (os, "unlink"), (shutil, "rmtree")):
        yield _Function(owner, name, Effect.REMOVES, path)
    yield _Function(os, "rmdir", Effect.REMOVES_EMPTY, path)
    yield _Function(os, "mkdir", Effect.CREATES, path)
    yield _Function(os, "symlink", Effect.CREATES, target)
    yield _Function(os, "link", Effect.CREATES | Effect.COPIES, target, source)
    yield _Function(os, "rename", Effect.MOVES, target, source)
    yield _Function(os, "replace", Effect.MOVES, target, source)
    yield _Function(shutil, "copyfile", Effect.COPIES, target, source)
    yield _Function(torch, "save", Effect.SAVES, _Argument(1, "f"))
    yield _Function(torch, "load", Effect.LOADS, _Argument(0, "f"))
    if sys.version_info < (3, 11):  # its pathlib has bound the functions of os
        own = _Argument(0, "self")
        yield _Function(Path, "unlink", Effect.REMOVES, own)
        yield _Function(Path, "mkdir", Effect.CREATES, own)
        yield _Function(Path, "rename", Effect.MOVES, _Argument(1, "target"), own)
        yield _Function(Path, "replace", Effect.MOVES, _Argument(1, "target"), own)
    safetensors = sys.modules.get("safetensors.torch")
    if hasattr(safetensors, "serialize_file"):
        yield _Function(safetensors, "serialize_file", Effect.SAVES, _Argument(1, "filename"))
    if hasattr(safetensors, "safe_open"):
        yield _Function(safetensors, "safe_open", Effect.LOADS, _Argument(0, "filename"))


def _call(
    function: _Function, handle: Callable[[FileCall], Any], stock: Callable[..., Any], /, *args: Any, **named: Any
) -> Any:
    call = None
    with suppress(KeyError, TypeError, AttributeError):  # it has no path, or the stock function reports a bad one
        if all(named.get(keyword) is None for keyword in ("dir_fd", "src_dir_fd", "dst_dir_fd")):
            path = _path_in(function.path, args, named)
            source = "" if function.source is None else _path_in(function.source, args, named)
            name = f"{function.owner.__name__}.{function.name}"
            call = FileCall(name, function.effect, path, source, partial(stock, *args, **named))
    return stock(*args, **named) if call is None else handle(call)


def _path_in(argument: _Argument, args: Sequence[Any], named: Mapping[str, Any]) -> str:
    given = args[argument.position] if argument.position < len(args) else named[argument.keyword]
    if not isinstance(given, str | bytes | os.PathLike):
        return os.fsdecode(given.name)  # of an open file
    return os.fsdecode(given)
