"""Leave our hidden folder out of a script's listings of its output folder.

It is inside only if there is no place beside it, as for a container's volume. Many scripts refuse an output folder that
has entries but no checkpoint. A listing by descriptor stays complete, so `shutil.rmtree` still empties the folder.
"""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any


class _Listing:
    """Stands for `os.listdir` or `os.scandir`. Like them and unlike a function, it is no method in a class."""

    def __init__(self, stock: Any, hidden: str) -> None:
        self.__name__, self.__wrapped__, self.rdzv_hides = stock.__name__, stock, (hidden, os.fsencode(hidden))
        self.__module__ = "os"  # for pickle

    def __call__(self, path: Any = None) -> Any:
        found = self.__wrapped__(path)
        if isinstance(path, int):
            return found
        if isinstance(found, list):
            return [it for it in found if it not in self.rdzv_hides]
        return _Entries(found, self.rdzv_hides)

    def __reduce__(self) -> str:
        return str(self.__name__)


class _Entries:
    def __init__(self, stock: Any, hidden: tuple[str, bytes]) -> None:
        self._entries, self.close = (it for it in stock if it.name not in hidden), stock.close

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return next(self._entries)

    def __enter__(self) -> _Entries:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def stock_of(value: Any) -> Any:
    """Return the function that `hide` has replaced by this value, or the value."""
    return value.__wrapped__ if type(value) is _Listing else value


def hide(hidden: str) -> None:
    """Leave entries of this name out from now on."""
    for name in ("listdir", "scandir"):
        if not hasattr(stock := getattr(os, name), "rdzv_hides"):
            os.supports_fd.add(listing := _Listing(stock, hidden))
            # Python 3.10's pathlib and 3.13's glob have taken their own references.
            pathlib, glob = sys.modules.get("pathlib"), sys.modules.get("glob")
            for owner in (os, getattr(pathlib, "_NormalAccessor", None), getattr(glob, "_StringGlobber", None)):
                if getattr(owner, name, None) is stock:
                    setattr(owner, name, listing)
