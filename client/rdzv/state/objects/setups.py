"""What a process sets up when it first needs it, such as a log file, a client or a plugin.

No rescue has these *handles*, so the next process must set them up again. It would not if it got the *guard*, which is
a flag that was set beside the handle and in the same step. All other flags are carried.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any

from torch.nn import Module

from rdzv.state.objects.codec import KEPT, Encoder, Uncarried

GUARD = "guard"  # the tag of its entry
_STATE = ("tensor", "shard", "generator")  # tags of the codec


def is_handle(value: object, encoder: Encoder, imported: Container[str], *, is_item: bool) -> bool:
    """Return whether a value that fills an empty global place belongs to the process. `imported` has the modules of the
    training's beginning. `is_item`: the place is in a container, where a later import may register its code.
    Raises Uncarried if the value has state, and the next process cannot make it."""
    trial, problem = encoder.another(), ""
    try:
        trial.encode(value, "")
    except Uncarried as what:
        problem = str(what)
    parts, late = trial.result.table.values(), sorted(it for it in trial.result.modules if it not in imported)
    has_handle = not problem and not _is_record_or_model(value) and any(it is KEPT for it in parts)
    if (has_handle or (late and is_item and trial.result.has_code)) and not any(it[0] in _STATE for it in parts):
        return True
    if has_handle or late:
        raise Uncarried("a new object with a handle" if has_handle else f"a value from a late import of {late[0]}")
    return False


def _is_record_or_model(value: Any) -> bool:
    """These are of use without their handles, such as a figure beside a score."""
    members = value.values() if type(value) is dict else value if type(value) in (list, tuple) else ()
    return isinstance(value, Module) or any(type(it) in (int, float) for it in members)


def by_name(entries: Any) -> dict[str, Any]:
    """Return those entries of a node whose keys are texts."""
    return {key: it for key, it in entries if type(key) is str} if type(entries) is list else {}


def with_guards(entries: list[Any], before: Mapping[str, Any], *, has_new_handle: bool) -> list[Any]:
    """Tag the guards among these entries. `before` has those of the last step. One that changes again is no guard."""

    def is_guard(key: Any, it: object) -> bool:
        if type(it) is not bool or type(key) is not str or key == "training":
            return False
        return before.get(key) == (GUARD, it) or (has_new_handle and before.get(key) is not it)

    return [(key, (GUARD, it) if is_guard(key, it) else it) for key, it in entries]


def guards_in(entries: Any) -> dict[str, bool]:
    return {key: it[1] for key, it in by_name(entries).items() if type(it) is tuple and it[0] == GUARD}
