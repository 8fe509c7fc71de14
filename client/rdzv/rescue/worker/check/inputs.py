"""Note the user's modules and data in each round, and name those that the next one finds changed."""

from __future__ import annotations

import sys
import types
import zlib
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from rdzv.bare.warm.preload.installed import is_installed_file
from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker.identity.record import Record
from rdzv.state import exchange
from rendezvousd.common.text import listed

MODULES_MAX = 1000  # each copy of the record has their digests
SCRIPT = "__main__"


class Changed(NamedTuple):
    """Each text is a sentence without its full stop, or empty."""

    code: str = ""
    data: str = ""  # about its length
    samples: str = ""  # about its content, if it has the same length


def compare(record: Record, lengths: Mapping[str, int], stop: int | None = None, samples: str = "") -> Changed:
    """Record the inputs of this round, and return how they differ from the last one's. Only rank 0 finds anything.

    `lengths`: the samples of each data set. A rank may have its own part, so they count only at the same size.
    So does `samples`, their digest.
    """
    if not record.is_kept:
        return Changed()
    old = record.fields.get("inputs", {})
    digests = _digests()
    of_data = {"lengths": dict(lengths), "stop": stop, "samples": samples}
    record.update(inputs={"modules": digests, "size": exchange.size(), **of_data})
    modules = ["the script" if name == SCRIPT else f"`{name}`" for name in _others(old.get("modules", {}), digests)]
    before = old["lengths"] if old.get("size") == exchange.size() else {}
    counts = dict.fromkeys(f"{lengths[name]} samples instead of {before[name]}" for name in _others(before, lengths))
    data = f"the data has {listed(list(counts))}" if counts else ""
    if old.get("size") == exchange.size() and None not in (stop, old.get("stop")) and stop != old["stop"]:
        data = data or f"the loop's range ends at {stop} instead of {old['stop']}"
    code = f"the code of {listed(modules)} has changed" if modules else ""
    has_other_samples = bool(before) and not data and old.get("samples", samples) != samples
    return Changed(code, data, "the data has other samples" if has_other_samples else "")


def _others(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    return sorted(name for name, value in new.items() if old.get(name, value) != value)


def _digests() -> dict[str, str]:
    """Return those of the imported source files that no installer has put in place, by the names of their modules."""
    digests: dict[str, str] = {}
    is_installed: dict[str, bool] = {}  # by package
    for name, module in sorted(sys.modules.copy().items()):
        package = name.partition(".")[0]
        if is_installed.get(package) or name == "__mp_main__" or not issubclass(type(module), types.ModuleType):
            continue
        path = object.__getattribute__(module, "__dict__").get("__file__")  # a lazy module must stay so
        if isinstance(path, str) and path.endswith(".py") and len(digests) < MODULES_MAX:
            if package not in is_installed:
                is_installed[package] = is_installed_file(path)
            if not is_installed[package]:
                with suppress(OSError):
                    digests[name] = _digest_of(path)
    return digests


@cache
def _digest_of(path: str) -> str:
    """A later training of this process still runs the code that the first one has found."""
    return f"{zlib.crc32(Path(path).read_bytes()):08x}"
