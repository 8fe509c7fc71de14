"""Read the records and files that earlier releases have left in a folder. Nothing writes these forms.

NAME.unfit     the job and the step of a rescue that a round of release 0.6 could not restore
NAME.draws-*   up to 0.9; see rdzv.rescue.worker.formats.side_files
NAME.later-*   of 0.10. They are only removed

rdzv.rescue.worker.formats reads their saved steps. A field that a record only lacks needs no code here.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

# The files of a lineage and of a chain before release 0.9. They count for any scope and run id.
LINEAGE_INDEX = ".rdzv-{}.json"
FINISHED_MARK = ".rdzv-{}.finished"

_names: Counter[tuple[Path, str]] = Counter()  # of this process


def record(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a record with today's fields. Release 0.4 has only the path of the last checkpoint."""
    found = dict(stored)
    if isinstance(path := found.pop("checkpoint", None), str):
        found.setdefault("checkpoints", [{"path": path, "stamp": None, "is_finite": True}])
    return found


def last_rescue(wrote: dict[str, Any], newest_ns: int) -> dict[str, Any]:
    """Return NAME.wrote with the time of a folder's newest file. Version 1 has that of the folder. Raises OSError."""
    if wrote["version"] == 1 and wrote["written_ns"] == os.stat(wrote["path"]).st_mtime_ns:
        return wrote | {"written_ns": newest_ns}
    return wrote


def next_name(output: Path, digest: str) -> str:
    """Return the NAME that release 0.4 gives to the next training of this process. `digest`: of its model and data."""
    _names[output, digest] += 1
    return f"{digest}-{_names[output, digest]}"


def is_known_by_name(fields: Mapping[str, Any], rescue: Path) -> bool:
    """Return whether this record and this NAME.pt are of release 0.4, which has no identity but `next_name`."""
    return "identity" not in fields and (bool(fields) or os.path.exists(rescue))


def take_unfit(stem: Path, job_uid: str, step: int | None) -> bool:
    """Remove NAME.unfit, and return whether it has named this job and step. Raises OSError and ValueError."""
    mark = stem.with_name(f"{stem.name}.unfit")
    is_unfit = mark.read_text() == f"{job_uid} {step}"
    mark.unlink()
    return is_unfit


def optimizer_settings(fields: Mapping[str, Any], number: int, names: Iterable[str]) -> dict[str, float]:
    """Return the first settings of an optimizer, as releases before 0.10 have recorded them in the place of `given`."""
    of_first = {} if number else fields.get("at_begin", {}).get("optimizer", {})
    settings = fields["identity"]["settings"]
    found = {name: settings.get(f"optimizer{number or ''}.{name}", of_first.get(name)) for name in names}
    return {name: float(text) for name, text in found.items() if text is not None}
