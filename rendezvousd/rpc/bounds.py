"""The bounds of the fields that clients send, and the functions that check or cut a field."""

from __future__ import annotations

import re
from typing import TypeVar

from msgspec import Struct

from rendezvousd.common.vitals import ALERT_BYTES
from rendezvousd.core.errors import BadRequest
from rendezvousd.core.settings import Limits

S = TypeVar("S", bound=Struct)
T = TypeVar("T")

# The longest duration that a job may set, in seconds: a week. Longer ones are mistakes.
DURATION_MAX_S = 7 * 24 * 3600.0
# The most worker processes of one node. The largest hosts have a few hundred cores.
SLOTS_MAX = 4096
# The largest count. A 32-bit field has room for one more, and for the sum of two.
COUNT_MAX = 2**31 - 1
# The largest number of a round or stream, and the longest uptime in milliseconds. It is exact in JSON and in floats,
# and far below 2^64.
NUMBER_MAX = 2**53
FRAME_MAX = 256  # characters of a frame, and of a name


def choice(name: str, choices: dict[int, T], number: int) -> T:
    try:
        return choices[number]
    except KeyError:
        raise BadRequest(f"{name}: {number} is none of {sorted(choices)}") from None


def check_name(name: str, value: str, limit: int, *, required: bool = False) -> None:
    if required and not value:
        raise BadRequest(f"{name} is empty")
    if (size := len(value.encode())) > limit:
        raise BadRequest(f"{name} has {size} bytes, more than {limit}")


def check_number(name: str, value: int, most: int) -> None:
    if not 0 <= value <= most:
        raise BadRequest(f"{name}: need 0 to {most}, got {value}")


def check_size(name: str, nodes: int, limits: Limits) -> None:
    if nodes > limits.nodes_per_job:
        raise BadRequest(
            f"{name}: {nodes} nodes are more than this daemon accepts in one job "
            f"(--max-nodes-per-job={limits.nodes_per_job})"
        )


# Characters that control a terminal or reverse the direction of its text. Single lines have them escaped.
_CONTROLS = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")


def cut(text: str, limit: int, *, one_line: bool = False) -> str:
    """Return the text, cut in the middle to at most `limit` bytes. A note has the number of bytes that were cut."""
    if not text:  # as most texts of a report are
        return text
    if one_line:
        text = _CONTROLS.sub(lambda found: ascii(found[0])[1:-1], " ".join(text.splitlines()))
    raw = text.encode(errors="replace")
    if len(raw) <= limit:
        return text
    note = f"... {len(raw) - limit} bytes cut ..."
    note = f" {note} " if one_line else f"\n{note}\n"
    keep = max(0, limit - len(note)) // 2
    head, tail = raw[:keep].decode(errors="ignore"), raw[len(raw) - keep :].decode(errors="ignore")
    return head + note + tail


def bounded_struct(kind: type[S], message: object) -> S:
    """Return the value with the fields of a message that has only lines of text, shares, counts and flags."""

    def bound(value: str | float) -> str | float:
        if isinstance(value, str):
            return cut(value, ALERT_BYTES, one_line=True)
        return share(value) if isinstance(value, float) else min(value, NUMBER_MAX)

    return kind(**{name: bound(getattr(message, name)) for name in kind.__struct_fields__})


def short_text(text: str) -> str:
    return " ".join(text[:FRAME_MAX].splitlines())


def share(value: float) -> float:
    return min(value, 1.0) if value > 0 else 0.0  # also for NaN
