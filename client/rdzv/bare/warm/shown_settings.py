"""Let a first round of new processes show the zygote which variables its script sets before it imports torch."""

from __future__ import annotations

import contextlib
import os
import sys

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Collection


class Shower:
    """A finder that finds nothing. At the import of torch, it appends the changed variables to a file."""

    def __init__(self, path: str) -> None:
        self._path, self._given = path, dict(os.environ)

    def find_spec(self, name: str, *_: object) -> None:
        if name != "torch":
            return
        sys.meta_path = [it for it in sys.meta_path if it is not self]  # the import is iterating over the old list
        changed = {variable for variable, _ in os.environ.items() ^ self._given.items()}
        # No value is stored. Only one word of them matters; see late_settings.py.
        lines = (f"{it}={'backend' if 'backend' in os.environ.get(it, '') else ''}\n" for it in changed)
        with contextlib.suppress(OSError), open(self._path, "a", errors="replace") as file:
            file.write("".join(lines))


def shown(hooks: Collection[str]) -> dict[str, str]:
    """Return the variables in the file of the hook `shown`."""
    for path in (hook.removeprefix("shown=") for hook in hooks if hook.startswith("shown=")):
        with contextlib.suppress(OSError), open(path, errors="replace") as file:
            return {name: value for name, _, value in (line.strip().partition("=") for line in file)}
    return {}
