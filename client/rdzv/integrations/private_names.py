"""The names of a framework that an integration replaces or reads, although the framework does not promise them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

from packaging.version import InvalidVersion, Version

from rdzv.compat import patching
from rdzv.compat.swallowed import log_swallowed

_MISSING = object()


@dataclass(frozen=True, kw_only=True)
class PrivateNames:
    """Each name is a path that begins with a root, such as `trainer`. A test looks for all of them."""

    tested: tuple[str, str]  # the first and the last version
    replaced: tuple[str, ...]
    read: tuple[str, ...]

    def obstacle(self, title: str, version: str, roots: Mapping[str, Any]) -> str:
        """Return why this version cannot be followed, by the names below these roots. Empty: it can. A version
        that has all names and is not tested gets a line on the console."""
        from rdzv.rescue.worker.launcher_link import name_untested  # the callbacks do not need that package

        if path := missing((*self.replaced, *self.read), roots):
            return f"{title} {version} has no {path}"
        if not _numbers(self.tested[0]) <= _numbers(version) <= _numbers(self.tested[1]):
            name_untested(f"{title} {version}")
        return ""

    def replace(self, stack: ExitStack, target: Any, name: str, value: Any) -> None:
        """Give one object another attribute until the stack is closed."""
        assert any(path.endswith(f".{name}") for path in self.replaced), f"{name} is not in the list"
        stack.enter_context(patching.replace(target, name, value))

    def wrap(self, stack: ExitStack, target: Any, name: str, method: Callable[..., Any]) -> None:
        """The same for a method. `method` gets the present one as its first argument."""
        self.replace(stack, target, name, partial(method, getattr(target, name)))


def missing(paths: Iterable[str], roots: Mapping[str, Any]) -> str:
    """Return the first path below one of these roots that does not exist. Empty: all do."""
    for path in paths:
        first, *parts = path.split(".")
        found = roots.get(first)
        for part in parts if first in roots else ():
            if (found := getattr(found, part, _MISSING)) is _MISSING:
                return path
    return ""


def _numbers(version: str) -> tuple[int, ...]:
    """Empty: the framework names no version, as in a copy of its source."""
    try:
        return Version(version).release[:2]
    except InvalidVersion:
        log_swallowed()
        return ()
