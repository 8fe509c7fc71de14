"""Let a worker whose Python lacks rendezvousd import the launcher's copy, as with `uv tool install`.

Only our two packages are lent, and not the folder that has them. So the worker sees none of our dependencies, and can
use only the modules that need the standard library alone. The launcher names no other hooks for such a worker.
"""

from __future__ import annotations

import importlib.util
import os
import sys

_RDZV = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))


def lend_if_missing() -> None:
    """Do nothing if this Python has its own rdzv, or if the script has a module of that name."""
    if "rdzv" not in sys.modules and importlib.util.find_spec("rdzv") is None:
        lend()


def lend() -> None:
    """Import the launcher's packages, unless this process has imported packages of these names."""
    beside = os.path.join(os.path.dirname(_RDZV), "rendezvousd")
    in_checkout = os.path.join(os.path.dirname(os.path.dirname(_RDZV)), "rendezvousd")
    _import(beside if os.path.isdir(beside) else in_checkout)
    _import(_RDZV)


def _import(folder: str) -> None:
    name = os.path.basename(folder)
    if name in sys.modules:
        return
    spec = importlib.util.spec_from_file_location(name, os.path.join(folder, "__init__.py"))
    if spec is None or spec.loader is None:
        raise ImportError(f"{folder} is no package")
    sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(sys.modules[name])
