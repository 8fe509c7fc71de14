"""The results, as text and as JSON."""

from __future__ import annotations

import json
import math
import os
import platform
import statistics
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from importlib import metadata
from pathlib import Path

Value = float | None  # None: it did not happen within the limit


@dataclass(slots=True)
class Case:
    """One quantity, measured for each side."""

    title: str
    unit: str
    bound: float  # in the same unit: no measurement waits longer
    values: dict[str, list[Value]] = field(default_factory=dict)  # by side
    peer: str = "torchrun"

    def add(self, side: str, value: Value) -> None:
        """Record one value and print it at once, so that a long run shows its progress."""
        self.values.setdefault(side, []).append(value)
        print(f"    {side:<16} {self._format(value)}", flush=True)

    def median(self, side: str) -> float:
        """Return the median. "Never" counts as infinitely long."""
        return median(self.values[side])

    def lines(self) -> list[str]:
        """Return the medians, all values from least to greatest, and each side's ratio to the peer."""
        lines = [self.title.replace("|", ": ")]
        for side, values in self.values.items():
            middle, ordered = self.median(side), sorted(values, key=lambda it: math.inf if it is None else it)
            shown = self._format(middle if math.isfinite(middle) else None)
            ratio = "" if side == self.peer or self.peer not in self.values else f"  {self._ratio(side)}"
            lines.append(f"  {side:<16} median {shown:<20}{ratio}  [{', '.join(map(self._format, ordered))}]")
        return lines

    def _ratio(self, side: str) -> str:
        ours, peers = self.median(side), self.median(self.peer)
        if math.isinf(ours) or not peers:
            return "no ratio"
        if math.isinf(peers):
            return f"< {ours / self.bound:.3f} x {self.peer}"
        return f"{ours / peers:.3f} x {self.peer}"

    def _format(self, value: Value) -> str:
        if value is None:
            return f"never (bound {self.bound:g} {self.unit})"
        return f"{value:.3f} {self.unit}"


def table(cases: Iterable[Case]) -> list[str]:
    """Return a Markdown table with the medians of both launchers. A title has the feature, "|", and the size."""
    lines = ["| feature | size | ours | torchrun | ratio |", "| --- | --- | --- | --- | --- |"]
    for case in sorted(cases, key=lambda case: case.title.partition("|")[0]):
        medians = [case.median(side) for side in ("ours", case.peer) if side in case.values]
        cells = [f"{float(f'{value:.2g}'):g} {case.unit}".strip() for value in medians]
        cells += [f"{medians[0] / medians[1]:.2g}"] if len(medians) == 2 else ["", ""]
        lines.append(f"| {' | '.join((*case.title.split('|'), *cells))} |")
    return lines


def median(values: Sequence[Value]) -> float:
    """Return the median. None counts as infinite."""
    return statistics.median(math.inf if value is None else value for value in values)


def machine() -> dict[str, str | int | float]:
    """Return the machine and the versions that were measured."""
    return {
        "when": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "cpus": os.cpu_count() or 0,
        "load_1min": os.getloadavg()[0],
        "kernel": platform.release(),
        "python": platform.python_version(),
        "torch": metadata.version("torch"),
        "grpcio": metadata.version("grpcio"),
    }


def write_json(path: Path, cases: Sequence[Case], tables: Mapping[str, object]) -> None:
    """Return all results, with the machine."""
    result = {"machine": machine(), "cases": [asdict(case) for case in cases], **tables}
    path.write_text(json.dumps(result, indent=2) + "\n")
