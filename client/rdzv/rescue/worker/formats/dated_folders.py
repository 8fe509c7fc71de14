"""Find the output folder of a loop that release 0.10 has saved.

Such a step has no record of its files. It has the script's texts that end with a dated or a numbered name.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Iterator

from rdzv.rescue.worker.process.new_folder import Move


def moves(saved: Iterable[str], folders: Iterable[str]) -> Iterator[Move]:
    """Yield the sibling of each folder that has a saved name with other numbers. An input folder has no new sibling."""
    names: Collection[str] = set(map(os.path.basename, saved))
    for folder in folders:
        parent, new = os.path.split(folder)
        alike = [name for name in names if _without_numbers(name) == _without_numbers(new)]
        if len(alike) == 1 and new not in names:
            yield Move(os.path.join(parent, alike[0]), folder)


def _without_numbers(name: str) -> str:
    return re.sub(r"[-_.]?\d+", "", name)
