"""Read a cause that a release up to 0.12 has stored. Its sentences had what are now fields, and are frozen here."""

from __future__ import annotations

import re

from msgspec.structs import replace

from rendezvousd.core.persistence.records import StoredCause

_REFUSED_STEP = re.compile(r"step (\d+) has gradients that are not finite")
_TRY_NOTE = re.compile(r"(?:(.*); )?(outage: .*)", re.DOTALL)
BY_CHAOS = " (after a fault of --chaos)"


def with_fields(cause: StoredCause) -> StoredCause:
    """Return `cause` with `refused_step`, `try_note` and `by_chaos`, as far as its text and its note show them."""
    if cause.try_note or cause.refused_step is not None or cause.by_chaos:
        return cause  # a later release has stored it
    if step := _REFUSED_STEP.match(cause.text):
        cause = replace(cause, refused_step=int(step[1]))
    if notes := _TRY_NOTE.fullmatch(cause.note):
        cause = replace(cause, note=notes[1] or "", try_note=notes[2])
    return replace(cause, by_chaos=True) if BY_CHAOS in cause.text else cause
