"""Make one console of the output of all launchers. Pure.

Each launcher prints the news of the job, so the first copy of a line is shown. The workers' output passes unchanged.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field

from rdzv.node.output.wait import substance

JOB = "rdzvrun"  # in place of a node's name
SAME_S = 60.0  # a later copy of a line is about another event

_OF_JOB = re.compile(r"round \d|job |waiting: \d")
_OF_NODE = re.compile(r"\b[Tt]his (?:node|host|launcher)\b")
_OUTCOME = re.compile(r"job (?:succeeded|failed|closed|drained|interrupted)")
_OWN_RANKS = re.compile(r"^(round \d+: \d+ nodes), ranks? [\d-]+ of (\d+)")
_SPARE = re.compile(r"waiting: job .*; (this node waits as a spare)")
_STOPS = re.compile(r"got SIG")
_LEFT = re.compile(r"left the job")
_SAW_LEAVING = re.compile(r"round \d+ is over: node \S+ left: got SIG")
_RUN_ID = re.compile(r"run id ")
_SHOWN_ABOVE = "output above"


@dataclass(frozen=True, slots=True)
class Line:
    """A line of a launcher."""

    name: str
    text: str


@dataclass(slots=True)
class _Source:
    """One stream of one node."""

    held: bytes = b""  # may be the beginning of a launcher's line
    is_in_line: bool = False  # a worker's line is unfinished
    name: str = ""  # with which its last line was shown, and so are the indented ones after it; empty: it was not
    outcome: list[str] | None = None  # takes these lines instead


@dataclass(slots=True)
class _Shown:
    at: float
    nodes: set[str] = field(default_factory=set)


class Merger:
    def __init__(self) -> None:
        self._sources: dict[tuple[str, int], _Source] = {}
        self._shown: dict[str, _Shown] = {}
        self._outcomes: list[list[str]] = []
        self.is_stopping = False  # all launchers have got a signal from the command

    def feed(self, node: str, fd: int, data: bytes, now: float) -> list[Line | bytes]:
        """Return what to show of this piece of a launcher's output: its lines, and the bytes of its workers."""
        source = self._sources.setdefault((node, fd), _Source())
        prefix = f"[{node}] ".encode()
        pieces: list[Line | bytes] = []
        data, source.held = source.held + data, b""
        for piece in re.findall(rb"[^\n]*\n|[^\n]+", data):
            is_whole = piece.endswith(b"\n")
            if source.is_in_line or not piece.startswith(prefix[: len(piece)]):
                source.is_in_line = not is_whole
                pieces.append(piece)
            elif not is_whole:
                source.held = piece
            elif line := self._line(node, source, piece[len(prefix) : -1].decode(errors="replace"), now):
                pieces.append(line)
        return pieces

    def forget(self, node: str) -> None:
        """Note that the node's output has ended, perhaps inside a line."""
        self._sources = {key: source for key, source in self._sources.items() if key[0] != node}

    def outcome(self) -> list[Line]:
        """Return the last lines of the job. The copy of the failed node does not repeat its worker's traceback."""
        blocks: dict[str, list[str]] = {}
        for block in self._outcomes:
            if block[0] not in blocks or any(_SHOWN_ABOVE in text for text in block[1:2]):
                blocks[block[0]] = block
        return [Line(JOB, text) for block in blocks.values() for text in block]

    def _line(self, node: str, source: _Source, text: str, now: float) -> Line | None:
        if not text.startswith(" "):
            source.name, source.outcome = "", None
            text = _OWN_RANKS.sub(r"\1, \2 ranks", text)
            if spare := _SPARE.match(text):  # the rest is for a user who has wanted a new job
                return Line(node, spare[1])
            if _RUN_ID.match(text) or (self.is_stopping and _SAW_LEAVING.match(text)):
                return None
            if _OUTCOME.match(text) or (self.is_stopping and _LEFT.match(text)):
                source.outcome = []
                self._outcomes.append(source.outcome)
            elif _OF_NODE.search(text):
                source.name = node
            elif self._is_new(node, substance(text), now):
                is_of_all = _OF_JOB.match(text) or (self.is_stopping and _STOPS.match(text))
                source.name = JOB if is_of_all else node
        if source.outcome is not None:
            source.outcome.append(text)
        return Line(source.name, text) if source.name else None

    def _is_new(self, node: str, text: str, now: float) -> bool:
        """A line that one node repeats is new."""
        self._shown = {known: shown for known, shown in self._shown.items() if now < shown.at + SAME_S}
        is_new = text not in self._shown or node in self._shown[text].nodes
        if is_new:
            self._shown[text] = _Shown(now)
        self._shown[text].nodes.add(node)
        return is_new
