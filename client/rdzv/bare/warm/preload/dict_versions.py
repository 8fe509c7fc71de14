"""Find which of many dicts have changed, without reading their items.

Up to 3.13, CPython gives a dict a new version at each change (PEP 509). Elsewhere each dict counts as changed.
"""

from __future__ import annotations

import ctypes
import sys
from itertools import compress, count
from operator import attrgetter, ne

_OFFSET = object.__basicsize__ + ctypes.sizeof(ctypes.c_ssize_t)  # of ma_version_tag, which follows the length


def _version_of(items: dict[str, object]) -> ctypes.c_uint64:
    """Return a view of the version, which is valid as long as the dict exists."""
    return ctypes.c_uint64.from_address(id(items) + _OFFSET)


def _has_versions() -> bool:
    if sys.implementation.name != "cpython" or sys.version_info >= (3, 14):
        return False
    probe: dict[str, object] = {"name": 0}
    before = _version_of(probe).value
    probe["name"] = 1
    return _version_of(probe).value > before


class DictVersions:
    def __init__(self) -> None:
        self._has_versions = _has_versions()
        self._dicts: list[dict[str, object]] = []
        self._versions: list[ctypes.c_uint64] = []
        self._seen: list[int] = []

    def add(self, items: dict[str, object]) -> None:
        self._dicts.append(items)
        if self._has_versions:
            self._versions.append(_version_of(items))
            self._seen.append(self._versions[-1].value)

    def changed(self) -> list[int]:
        """Return the dicts that may have changed since the last call, as indices in the order of `add`."""
        if not self._has_versions:
            return list(range(len(self._dicts)))
        before = self._seen
        self._seen = list(map(attrgetter("value"), self._versions))
        return list(compress(count(), map(ne, before, self._seen)))
