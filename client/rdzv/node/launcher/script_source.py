"""Read the source of the training script, without running any of it. All functions block."""

from __future__ import annotations

import os
import re

from rdzv.compat.swallowed import suppress
from rdzv.node.cli.options import Options
from rendezvousd.common.text_files import read_ascii

MODULES_MAX = 500  # names that are looked up
_IMPORT = re.compile(r"^\s*(?:from\s+([\w.]+)\s+)?import\s+\(?([\w., \t]+)", re.MULTILINE)


def sources(options: Options) -> list[str]:
    """Return the text of the script, and then of the modules beside it that it imports, also through each other.
    Empty: it has no file here."""
    if options.module:
        folder = ""
        script = _module(folder, options.training_script)
    else:
        folder = os.path.dirname(options.training_script)
        script = _read(options.training_script)
    texts = [script] if script else []
    seen: set[str] = set()
    for text in texts:  # it grows
        names = [name for name in _imported(text) if name not in seen][: MODULES_MAX - len(seen)]
        seen.update(names)
        texts += filter(None, (_module(folder, name) for name in names))
    return texts


def _imported(text: str) -> list[str]:
    """Return the names that may be modules."""
    names = []
    for package, imported in _IMPORT.findall(text):
        names.append(package)
        names += [f"{package}.{it.split()[0]}" for it in imported.split(",") if it.strip()]
    return list(dict.fromkeys(name.strip(".") for name in names if name.strip(".")))


def _module(folder: str, name: str) -> str:
    stem = os.path.join(folder, *name.split("."))
    return _read(f"{stem}.py") or _read(f"{stem}/__init__.py")


def _read(path: str) -> str:
    with suppress(OSError):
        if os.path.isfile(path):  # a pipe can be read only once
            return read_ascii(path)
    return ""
