"""Keep the names of objects in a loop that began before release 0.8, which reaches some earlier, by other names.

Such a loop does not follow objects that only an attribute of `NAMED_LAST` reaches, such as `ds_train`.
"""

from __future__ import annotations

from rdzv.rescue.worker.restore import ResumedStep

MARK = "names of 0.7"  # a key in the small state of each later step of that loop


def mark_of(saved: ResumedStep | None) -> str:
    """Return the `names_mark` of the `TrainingState` of a loop that continues this step."""
    if saved is None or saved.has_old_format:
        return ""
    return MARK if saved.version < 5 or MARK in saved.row.small() else ""
