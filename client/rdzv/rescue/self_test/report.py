"""The result of a self-test, and how it is printed. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from rendezvousd.common.text import listed

FILES = "RENDEZVOUSD_SELF_TEST"  # the variable with the paths of the files that the launcher shares with its workers
FILE_NAMES = ("node", "rows", "killed", "folder")
FOUND_FAULT = 86  # the exit code of a worker after a failed step, which ends the job
STEP_S = 20.0  # the limit for one step

STEPS = ("health", "ports", "all-reduce", "shards", "rescue", "restart", "in-process")
HEALTH, PORTS, ALL_REDUCE, SHARDS, RESCUE, RESTART, IN_PROCESS = STEPS
OK, FAILED, SKIPPED = "ok", "FAILED", "skipped"
VERSIONS = "versions"
TESTED = "tested"  # the nodes of the test, if the job may have more


@dataclass(frozen=True, slots=True)
class Row:
    """The result of one step, for all nodes."""

    step: str
    result: str
    seconds: float | None
    text: str


def versions(by_node: Mapping[str, str]) -> str:
    """Return one line for each set of versions, with its nodes if they differ."""
    nodes = defaultdict(list)
    for name, text in by_node.items():
        nodes[text].append(name)
    return "\n".join(text if len(nodes) == 1 else f"{listed(names)}: {text}" for text, names in nodes.items())


def table(rows: Sequence[Row], problem: str, own_versions: str) -> tuple[str, bool]:
    """Return the text for users, and whether the test has passed. `problem`: why the job has failed; empty: it has not.
    `own_versions`: of this node, in case that the others are unknown."""
    found = {row.step: row for row in rows}
    missing = [step for step in STEPS if step not in found]
    if missing and not any(row.result == FAILED for row in rows):
        found[missing[0]] = Row(missing[0], FAILED, None, problem or "the job has ended before this step")
    steps = [found.get(step, Row(step, SKIPPED, None, "")) for step in STEPS]
    lines = [
        f"{row.step:<10}  {row.result:<7}  {'' if row.seconds is None else f'{row.seconds:.2f} s':>7}  {row.text}"
        for row in steps
    ]
    faults = [row.text for row in steps if row.result == FAILED] or ([problem] if problem else [])
    passed = f"self-test passed on {found[TESTED].text}" if TESTED in found else "self-test passed"
    verdict = f"self-test failed: {faults[0]}" if faults else passed
    heading = f"{'STEP':<10}  {'RESULT':<7}  {'TIME':>7}  DETAILS"
    known = found[VERSIONS].text if VERSIONS in found else own_versions
    return "\n".join(line.rstrip() for line in (heading, *lines, known, verdict)) + "\n", not faults
