"""The token file that --secure makes."""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping
from pathlib import Path

from rendezvousd.common.token_lines import HEADER

NAME = "tokens"
SECRET_BYTES = 24


def state_folder(environ: Mapping[str, str]) -> Path:
    """Return our folder in the user's directory for state (XDG_STATE_HOME)."""
    state = environ.get("XDG_STATE_HOME") or os.path.join(os.path.expanduser("~"), ".local", "state")
    return Path(state) / "rendezvousd"


def default_path(environ: Mapping[str, str]) -> Path:
    return state_folder(environ) / NAME


def make_token_file(path: Path) -> None:
    """Write a file with one token for everything, which only its owner can read. An existing file is left as it is.
    Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return
    with open(descriptor, "w") as file:
        file.write(f"{HEADER}\nowner:node,operator,reader:*:{secrets.token_hex(SECRET_BYTES)}\n")
