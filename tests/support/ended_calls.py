"""Print what ends a call of gloo that waits for a lost rank, in the installed version of torch.

python -m tests.support.ended_calls [CALL...]

A call ends "by itself", when its connections are "closed", or only when its process is "replaced". The lost rank is
killed, or stopped as if its host had lost power.
"""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

from tests.support.paths import ROOT

WORKER = "tests.support.e2e.workers.ended_calls"


def measure(*calls: str) -> dict[str, Any]:
    """Return the version of torch, and what ends these calls (all). Raises CalledProcessError."""
    found: dict[str, Any] = json.loads(subprocess.check_output([sys.executable, "-m", WORKER, *calls], cwd=ROOT))
    return found


def main(calls: list[str]) -> None:
    found = measure(*calls)
    print(f"| call in torch {found['torch']} | killed | stopped |\n| --- | --- | --- |")
    for call, ways in found["calls"].items():
        print(f"| {call} | {ways['killed']} | {ways['stopped']} |")


if __name__ == "__main__":
    main(sys.argv[1:])
