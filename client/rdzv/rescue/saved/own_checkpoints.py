"""Compare the keys of an export with those of the checkpoints that its trainer has written."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from rdzv.compat.swallowed import suppress
from rdzv.rescue.saved.safetensors import ENDING

HEADER_BYTES_MAX = 100_000_000  # as in safetensors
MAY_DIFFER = "The trainer's class has its own way to save, so its checkpoints may have other keys than the export"


def difference(record: Mapping[str, Any], exported: Collection[str], *, has_own_save: bool) -> str:
    """Return a sentence if a loader of the newest readable checkpoint would miss keys in the export, or may do so."""
    for checkpoint in reversed(record.get("checkpoints", ())):
        if keys := _keys_in(Path(checkpoint["path"])):
            if not (missing := sorted(keys.difference(exported))):
                return ""
            instead = min(set(exported) - keys, default="")
            sentence = f"The export lacks {len(missing)} of the keys of {checkpoint['path']}, such as `{missing[0]}`"
            return f"{sentence}, and has others such as `{instead}`" if instead else sentence
    return MAY_DIFFER if has_own_save else ""


def _keys_in(checkpoint: Path) -> set[str]:
    """Return the keys of its weights. Empty: it is gone, or has another format."""
    keys: set[str] = set()
    with suppress(Exception):  # a script may have written anything there
        for path in checkpoint.glob(f"*model*{ENDING}"):
            with path.open("rb") as file:
                length = int.from_bytes(file.read(8), "little")
                keys.update(json.loads(file.read(min(length, HEADER_BYTES_MAX))))
        pickled = [checkpoint] if checkpoint.is_file() else list(checkpoint.glob("*_model*.bin"))
        for path in () if keys else pickled:
            from rdzv.rescue.saved.with_torch import keys_in

            keys.update(keys_in(path))
    return keys - {"__metadata__"}
