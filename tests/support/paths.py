"""Where the checkout is, and where the processes of a test look for modules."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def python_path(first):
    """Return `PYTHONPATH` with this folder before its own."""
    return os.pathsep.join(filter(None, [str(first), os.environ.get("PYTHONPATH")]))
