"""The attributes of modules that `state_dict()` leaves out, such as a dropout rate or a counter.

A new worker gets the plain ones that the script has changed since it entered its loop. What it set before may belong to
its process, like the name of its GPU. So do those that differ between the ranks. These, and attributes of other types,
are only compared.
"""

from __future__ import annotations

import numbers
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from typing import Any, TypeAlias

import torch

from rdzv.inprocess import contents

Name: TypeAlias = tuple[str, str]  # of a value of the state, and of a module in it

DEPTH = 3  # of the containers and objects in an attribute that are compared
_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module()))
_MISSING = object()


class Attributes:
    """The tracker of a state has one."""

    def __init__(self) -> None:
        self._first: dict[Name, dict[str, Any]] = {}
        self._apart: set[tuple[Name, str]] = set()  # they differ between the ranks

    def note(self, modules: Mapping[Name, torch.nn.Module]) -> None:
        """Record the plain attributes of the modules that are new."""
        for name in modules.keys() - self._first.keys():
            self._first[name] = _plain(modules[name], vars(modules[name]))

    def changed(self, modules: Mapping[Name, torch.nn.Module]) -> dict[tuple[Name, str], Any]:
        """Return the plain attributes that the script has changed, by module and name."""
        self.note(modules)
        return {
            (name, key): it
            for name, module in modules.items()
            for key, it in _changed(self._first[name], module).items()
        }

    def compare(self, ranks: Sequence[Mapping[tuple[Name, str], Any]]) -> None:
        """Find the attributes that belong to a rank. `ranks`: what `changed` returns on each one at the same step."""
        keys = {key for it in ranks for key in it}
        self._apart |= {key for key in keys if len({repr(it.get(key, _MISSING)) for it in ranks}) > 1}

    def describe(self, modules: Mapping[Name, torch.nn.Module]) -> dict[str, Any]:
        """Return what `apply` needs in another process. Checkpoints have it, so its keys must not change."""
        changed = {key: it for key, it in self.changed(modules).items() if key not in self._apart}
        return {"changed": changed, "apart": set(self._apart), "digests": _digests(modules)}

    def apply(self, modules: Mapping[Name, torch.nn.Module], described: Mapping[str, Any]) -> list[str]:
        """Take over the plain attributes of another process. Return the names of the others that differ."""
        self.note(modules)
        self._apart |= described["apart"]
        for name, key in self.changed(modules).keys() - self._apart:
            if key in self._first[name]:
                _set(modules[name], {key: self._first[name][key]})
        for (name, key), value in described["changed"].items():
            if name in modules:
                _set(modules[name], {key: value})
        mine, theirs = _digests(modules), described["digests"]
        differing = [key for key, digest in theirs.items() if key[0] in modules and mine.get(key) != digest]
        differing += sorted(self._apart - self.changed(modules).keys())
        return [".".join(filter(None, (*name, attribute))) for name, attribute in differing]


def put_back(module: torch.nn.Module, before: Mapping[str, Any]) -> None:
    """Undo what a broken step has done to plain attributes. `before`: a copy of `vars(module)`."""
    for name in _plain(module, vars(module)).keys() - before.keys():
        del vars(module)[name]
    _set(module, _plain(module, before))


def _set(module: torch.nn.Module, values: Mapping[str, Any]) -> None:
    """An attribute that has become a parameter or a module is no longer in `vars`, and must not be hidden."""
    own = vars(module)
    own.update({name: it for name, it in values.items() if name in own or not hasattr(module, name)})


def _of_script(module: torch.nn.Module, values: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the attributes that describe the training. torch's own ones describe the process. So does a cache, and its
    length is wrong without its content."""
    origin = type(module).__module__
    if not origin.startswith(("torch.nn.parallel.", "torch.distributed.", "torch._dynamo.")):
        for name in values.keys() - _OF_EVERY_MODULE:
            if "cache" not in name and not (name.startswith("_") and origin.startswith("torch.")):
                yield name, values[name]


def _is_plain(value: object) -> bool:
    if type(value) is tuple:
        return all(map(_is_plain, value))
    return value is None or isinstance(value, numbers.Number | str | bytes)


def _plain(module: torch.nn.Module, values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in _of_script(module, values) if _is_plain(value)}


def _changed(first: Mapping[str, Any], module: torch.nn.Module) -> dict[str, Any]:
    return {name: it for name, it in _plain(module, vars(module)).items() if first.get(name, _MISSING) != it}


def _digests(modules: Mapping[Name, torch.nn.Module]) -> dict[tuple[Name, str], bytes]:
    found: dict[tuple[Name, str], bytes] = {}
    by_id: dict[int, bytes] = {}  # each layer of a model may refer to the same configuration
    for name, module in modules.items():
        for attribute, value in _of_script(module, vars(module)):
            if not _is_plain(value):
                if id(value) not in by_id:
                    by_id[id(value)] = contents.digest(_outline(value, DEPTH))
                found[name, attribute] = by_id[id(value)]
    return found


def _outline(value: Any, depth: int) -> Any:
    """Return the part of a value that two processes can compare cheaply."""
    if _is_plain(value) or isinstance(value, Enum):
        return repr(value)
    if type(value) is torch.Tensor and contents.is_plain_tensor(value):
        return tuple(value.shape), contents.bytes_of(value.detach().reshape(-1)[:: 1 + value.numel() // 1024])
    if type(value).__name__ == "ndarray":
        return value.shape, repr(value.reshape(-1)[:: 1 + value.size // 1024].tolist())
    if not depth or callable(value) or isinstance(value, torch.Tensor):
        return getattr(value, "__qualname__", type(value).__qualname__)
    if isinstance(value, list | tuple | deque | set | frozenset):
        parts = [_outline(it, depth - 1) for it in value]
        return sorted(parts, key=repr) if isinstance(value, set | frozenset) else parts
    items = value if isinstance(value, dict) else getattr(value, "__dict__", {})
    return {key: _outline(it, depth - 1) for key, it in items.items() if _is_plain(key)}
