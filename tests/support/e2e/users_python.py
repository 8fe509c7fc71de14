"""An environment that has torch, and neither rendezvousd nor gRPC."""

import importlib.util
import venv
from pathlib import Path


def create(folder):
    """Return its Python."""
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    for entry in Path(importlib.util.find_spec("torch").origin).parents[1].iterdir():
        if not entry.name.startswith(("rdzv", "rendezvousd", "grpc", "msgspec", "__")) and entry.suffix != ".pth":
            (packages / entry.name).symlink_to(entry)
    return str(folder / "bin/python")
