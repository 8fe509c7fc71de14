"""One stamp for a group of dictionaries, from the version that CPython keeps in each (PEP 509).

Python 3.13 does not count the assignments of an object's attributes there, and 3.14 has no such field.
"""

from __future__ import annotations

import struct
import sys
from collections import OrderedDict, defaultdict
from collections.abc import Sequence
from operator import itemgetter
from typing import Any

from rdzv.compat import native

_WORD = 8  # bytes
_VERSION_AT = object.__basicsize__ + _WORD  # `ma_version_tag` follows the object's header and its length
ARE_KEPT = sys.implementation.name == "cpython" and sys.version_info < (3, 13) and struct.calcsize("P") == _WORD


def has_version(container: Any) -> bool:
    """Return whether the next change of a container gives it a new version. `move_to_end` gives none."""
    kind = type(container)
    return ARE_KEPT and (kind is dict or kind is defaultdict or (kind is OrderedDict and not container))


class DictVersions:
    """Reads the versions of one or more containers that `has_version` accepts."""

    def __init__(self, dictionaries: Sequence[Any]) -> None:
        self._kept_alive = tuple(dictionaries)
        self._pick = itemgetter(*[(address + _VERSION_AT) // _WORD for address in map(id, self._kept_alive)])

    def read(self) -> object:
        """Return a stamp that equals an earlier one only if no dictionary has changed since."""
        return self._pick(native.address_space().cast("Q"))
