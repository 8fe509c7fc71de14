"""The small files of a training that a resume needs beside a snapshot. They travel if no folder is shared."""

from __future__ import annotations

import glob
import re
from collections.abc import Container
from pathlib import Path

STEPS = ".steps-{rank}"  # no file has this ending; the content is a JSON list of rdzv.rescue.check.records
_OF_NODE = re.compile(r"\.(json|doubts|batch|generation-\d{1,18}-\d{1,18})")
_OF_RANK = re.compile(r"\.(?:draws|steps)-(\d{1,9})(?:-[^/\0]{1,200})?(?<!\.new)")  # a .new is still being written


def is_of_node(ending: str) -> bool:
    return _OF_NODE.fullmatch(ending) is not None


def is_needed_by(ending: str, ranks: Container[int]) -> bool:
    """Return whether a record belongs to one of these ranks, or to their node. No such ending leaves its folder."""
    found = _OF_RANK.fullmatch(ending)
    return is_of_node(ending) if found is None else int(found[1]) in ranks


def has_changing(stem: Path, rank: int) -> bool:
    """Return whether a rank has a small file that it writes during its training, and not only at the beginning."""
    paths = glob.glob(f"{glob.escape(str(stem))}.draws-{rank}-*")
    return any(not path.endswith(("-begin", ".new")) for path in paths)
