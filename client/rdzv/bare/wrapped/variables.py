"""The variables of a wrapped command: PYTHONPATH, the wrapper's settings, and the size that it has asked for."""

from __future__ import annotations

import os

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Mapping, MutableMapping
    from typing import Any

# DeepSpeed sends variables that begin with PYTHON to its other hosts. It does not quote them, so the value is in hex.
SETTINGS = "PYTHON_RDZV_WRAP"
ASKED_NODES = "PYTHON_RDZV_ASKED_NODES"  # how many the command has asked its own launcher for
SITE = os.path.join(os.path.dirname(os.path.abspath(__file__)), "site")


def added(environ: Mapping[str, str], settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the environment of a wrapped command."""
    import json

    path = os.pathsep.join(filter(None, (SITE, environ.get("PYTHONPATH"))))
    # Accelerate saves each variable without a space in .deepspeed_env, where later runs would find it. DeepSpeed strips
    # the space.
    return {**environ, "PYTHONPATH": path, SETTINGS: json.dumps(settings).encode().hex() + " "}


def decoded(text: str) -> dict[str, Any]:
    """Return the settings in a value of the variable."""
    import json

    return dict(json.loads(bytes.fromhex(text)))


def remove(environ: MutableMapping[str, str]) -> None:
    """Undo `added`, and keep what the command has added to PYTHONPATH since."""
    environ.pop(SETTINGS, None)
    entries = environ.get("PYTHONPATH", "").split(os.pathsep)
    if SITE in entries:
        del environ["PYTHONPATH"]
        others = [entry for entry in entries if entry != SITE]
        if others:
            environ["PYTHONPATH"] = os.pathsep.join(others)
