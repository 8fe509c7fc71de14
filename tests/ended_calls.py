"""What ends a blocked call, in each version of torch: the second table of docs/versions.md.

python -m tests.ended_calls [PYTHON]  measure with this Python (the present one), and write the column of its torch
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests import versions_page
from tests.paths import ROOT

WORKER = "tests.e2e.workers.ended_calls"
FIRST = "call"
NOT_RUN = "not run"


def measure(*calls: str, python: str = sys.executable, directory: Path = ROOT) -> dict[str, Any]:
    """Return the version of torch, and what ends these calls (all). Raises CalledProcessError."""
    shown = subprocess.run([python, "-m", WORKER, *calls], cwd=directory, stdout=subprocess.PIPE, check=True).stdout
    found: dict[str, Any] = json.loads(shown)
    return found


def with_column(table: list[list[str]], torch: str, calls: Mapping[str, Mapping[str, str]]) -> list[list[str]]:
    """Return the table with a new or changed column for this version."""
    (_, *versions), *rows = table
    known = {(row[0], version): cell for row in rows for version, cell in zip(versions, row[1:], strict=True)}
    known |= {(call, torch): " / ".join(dict.fromkeys(ways.values())) for call, ways in calls.items()}
    versions = sorted({*versions, torch}, key=lambda version: [int(part) for part in re.findall(r"\d+", version)])
    return [[FIRST, *versions], *([call, *(known.get((call, it), NOT_RUN) for it in versions)] for call in calls)]


def update(python: str, directory: Path = ROOT) -> None:
    """Measure all calls, and write the column of this Python's torch."""
    found = measure(python=python, directory=directory)
    torch = found["torch"].partition("+")[0]  # without the kind of the build
    versions_page.write(with_column(versions_page.read(FIRST), torch, found["calls"]))


if __name__ == "__main__":
    update(sys.argv[1] if sys.argv[1:] else sys.executable)
