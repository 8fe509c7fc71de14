"""The lines of a launcher with their kinds, for `rdzvrun --hosts`, which makes one console of many. Pure.

They share a stream with the output of the workers, so that both keep their order.
"""

from __future__ import annotations

import json

import msgspec

from rdzv.node.agent.line_kinds import LineKind

VARIABLE = "RENDEZVOUSD_MARK_LINES"  # the number of hosts. A launcher that has it writes its lines in this form
_MARK = b"\x1erdzv-line "
_HELD_MAX = 256 << 10


class Marked(msgspec.Struct, frozen=True, tag=True):
    """One line of a launcher, without its prefix."""

    text: str
    kind: LineKind = LineKind.OF_NODE
    round: int = 0  # that begins or ends; 0: none
    for_job: str = ""  # the text without the part of this node; empty: the same
    is_warning: bool = False


def encode(line: Marked) -> bytes:
    return _MARK + json.dumps(msgspec.to_builtins(line)).encode() + b"\n"


class Splitter:
    """Separates the marked lines of one stream from the other output."""

    def __init__(self) -> None:
        self.held = b""  # may be the beginning of a marked line

    def feed(self, data: bytes) -> list[Marked | bytes]:
        """Return the lines and the output that are complete with this piece."""
        pieces: list[Marked | bytes] = []
        rest, self.held = self.held + data, b""
        while _MARK in rest:
            output, _, after = rest.partition(_MARK)
            line, is_whole, rest = after.partition(b"\n")
            pieces.append(output)
            if is_whole:
                pieces.append(_decoded(line))
            elif len(line) < _HELD_MAX:
                self.held = _MARK + line
            else:
                pieces.append(line)
        at = rest.rfind(_MARK[:1])
        if at >= 0 and _MARK.startswith(rest[at:]):
            rest, self.held = rest[:at], rest[at:]
        return [piece for piece in (*pieces, rest) if piece != b""]


def _decoded(line: bytes) -> Marked | bytes:
    try:
        return msgspec.convert(json.loads(line), Marked)
    except ValueError:  # a worker has written into the line
        return line + b"\n"
