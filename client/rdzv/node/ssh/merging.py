"""Make one console of the output of all launchers. Pure.

Each launcher prints the news of the job, so the first copy of a line is shown. The workers' output passes unchanged.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeAlias

from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.output.marks import Marked
from rdzv.node.output.wait import substance
from rdzv.node.ssh.protocol import WorkerBytes
from rendezvousd.common.text import listed

JOB = "rdzvrun"  # in place of a node's name
SAME_S = 60.0  # a later copy of a line is about another event
GATHER_S = 2.0  # for the copies of a node's line from other nodes
ORDER_S = 5.0  # the start of a round waits this long for the end of the one before
QUOTED = 48  # characters of a line that other nodes have repeated

_BREAKS = (LineKind.BREAK, LineKind.PEER_LEFT)
_OF_JOB = (LineKind.OF_JOB, LineKind.ROUND, *_BREAKS)


@dataclass(frozen=True, slots=True)
class LauncherLine:
    """A line of a launcher."""

    name: str
    text: str
    is_warning: bool = False


@dataclass(frozen=True, slots=True)
class NodeOutput:
    """Output of the workers of a node."""

    node: str
    output: WorkerBytes


Piece: TypeAlias = LauncherLine | NodeOutput


@dataclass(slots=True)
class _Source:
    """One launcher."""

    name: str = ""  # with which its last line was shown, and so are the details after it; empty: it was not
    outcome: list[Marked] | None = None  # takes these details instead
    round: int = 0  # the last one that it was in
    held: list[Marked | WorkerBytes] = field(default_factory=list)  # begins with the start of a round
    held_at: float = 0.0


@dataclass(slots=True)
class _Shown:
    at: float
    line: LauncherLine
    nodes: set[str] = field(default_factory=set)
    unnamed: list[str] = field(default_factory=list)  # nodes whose copies are hidden, and not mentioned yet
    unnamed_at: float = 0.0


class Merger:
    def __init__(self) -> None:
        self._sources: dict[str, _Source] = {}
        self._shown: dict[str, _Shown] = {}
        self._outcomes: list[list[Marked]] = []
        self._open_round = 0  # its start is shown, and its end is not; 0: none
        self.is_stopping = False  # all launchers have got a signal from the command

    def feed(self, node: str, piece: Marked | WorkerBytes, now: float) -> list[Piece]:
        """Return what to show now that a launcher has sent this."""
        source = self._sources.setdefault(node, _Source())
        if source.held or self._is_early(source, piece):
            source.held_at = source.held_at if source.held else now
            source.held.append(piece)
            return []
        shown = self._show(node, source, piece, now)
        is_start = isinstance(piece, Marked) and piece.kind is LineKind.ROUND
        return [*shown, *self._release(now)] if is_start else shown

    def tick(self, now: float) -> list[Piece]:
        """Return what has waited long enough. At the end, `now` is infinite."""
        pieces = self._release(now)
        for shown in self._shown.values():
            if shown.unnamed and now >= shown.unnamed_at + GATHER_S:
                text = shown.line.text if len(shown.line.text) <= QUOTED else f"{shown.line.text[:QUOTED].rstrip()} ..."
                pieces.append(LauncherLine(JOB, f"also on {listed(shown.unnamed)}: {text}"))
                shown.unnamed = []
        self._shown = {text: shown for text, shown in self._shown.items() if shown.unnamed or now < shown.at + SAME_S}
        return pieces

    def outcome(self) -> list[LauncherLine]:
        """Return the last lines of the job. The copy of the failed node does not repeat its worker's traceback."""
        blocks: dict[str, list[Marked]] = {}
        for block in self._outcomes:
            if block[0].text not in blocks or any(line.kind is LineKind.SHOWN_ABOVE for line in block):
                blocks[block[0].text] = block
        return [LauncherLine(JOB, line.text) for block in blocks.values() for line in block]

    def _is_early(self, source: _Source, piece: Marked | WorkerBytes) -> bool:
        """A node that was not in the last round has no line about its end."""
        is_start = isinstance(piece, Marked) and piece.kind is LineKind.ROUND
        return is_start and isinstance(piece, Marked) and source.round < self._open_round < piece.round

    def _release(self, now: float) -> list[Piece]:
        pieces: list[Piece] = []
        for node, source in self._sources.items():
            if source.held and (now >= source.held_at + ORDER_S or not self._is_early(source, source.held[0])):
                held, source.held = source.held, []
                pieces += [shown for piece in held for shown in self._show(node, source, piece, source.held_at)]
        return pieces

    def _show(self, node: str, source: _Source, piece: Marked | WorkerBytes, now: float) -> list[Piece]:
        if isinstance(piece, WorkerBytes):
            return [NodeOutput(node, piece)]
        if piece.kind not in (LineKind.DETAIL, LineKind.SHOWN_ABOVE):
            self._note_round(source, piece)
            source.outcome = None
            if piece.kind is LineKind.OUTCOME or (self.is_stopping and piece.kind is LineKind.LEFT):
                source.outcome = []
                self._outcomes.append(source.outcome)
            source.name = self._name(node, piece, now) if source.outcome is None else ""
        if source.outcome is not None:
            source.outcome.append(piece)
        return [LauncherLine(source.name, piece.for_job or piece.text, piece.is_warning)] if source.name else []

    def _note_round(self, source: _Source, line: Marked) -> None:
        if line.kind is LineKind.ROUND:
            source.round = self._open_round = line.round
        elif line.kind in _BREAKS and line.round >= self._open_round:
            self._open_round = 0

    def _name(self, node: str, line: Marked, now: float) -> str:
        """Return the name with which a line is shown. Empty: it is not. A line that one node repeats is new."""
        if line.kind is LineKind.RUN_ID or (self.is_stopping and line.kind is LineKind.PEER_LEFT):
            return ""
        if line.kind in (LineKind.SPARE, LineKind.LEFT, LineKind.BAD_HOST):
            return node
        is_of_job = line.kind in _OF_JOB or (self.is_stopping and line.kind is LineKind.STOPS)
        text = line.for_job or line.text
        shown = self._shown.get(substance(text))
        if shown is None or node in shown.nodes or now >= shown.at + SAME_S:
            self._shown[substance(text)] = _Shown(now, LauncherLine(node, text), {node}, shown.unnamed if shown else [])
            return JOB if is_of_job else node
        shown.nodes.add(node)
        if not is_of_job:
            shown.unnamed_at = shown.unnamed_at if shown.unnamed else now
            shown.unnamed.append(node)
        return ""
