"""The intended differences between the launchers. `make docs` writes them into coming-from-torchrun.md.

A row that a drawn job can show has a function, which takes the difference out of both observations.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, fields, replace

from tests.node.differential.cases import Case
from tests.node.differential.running import Observation
from tests.support.paths import ROOT

PAGE = ROOT / "docs/get-started/coming-from-torchrun.md"
HEADER = "| | torchrun | rdzvrun |\n| --- | --- | --- |\n"


def _without_prefixes(case: Case, seen: Observation) -> Observation:
    if case.stdout != "merged" and not case.stdout.endswith("terminal"):
        return seen
    return replace(seen, stdout=b"".join(re.findall(rb"out: .*\n", seen.stdout)))


def _without_forks(_: Case, seen: Observation) -> Observation:
    return replace(seen, left=tuple(it for it in seen.left if it != "fork"))


def _without_background_of_failures(case: Case, seen: Observation) -> Observation:
    if not case.fails:
        return seen
    has_recovered = set(seen.success) == {"succeeds"}
    ended = r"work/(stored-.0|synced)" if has_recovered else r"work/(stored-.*|synced)"
    files = {name: data for name, data in seen.files.items() if not re.fullmatch(ended, name)}
    return replace(seen, files=files, left=tuple(sorted(set(seen.left))) if has_recovered else _others(seen))


def _others(seen: Observation) -> tuple[str, ...]:
    return tuple(it for it in seen.left if it != "upload")


@dataclass(frozen=True)
class Row:
    topic: str
    torchrun: str
    rdzvrun: str
    remove: Callable[[Case, Observation], Observation] | None = None


ROWS = (
    Row(
        "`--max-restarts`",
        "Each node counts for itself.",
        "The job has one count. Only a failed worker uses a restart, and a lost node does not.",
    ),
    Row("a failure", "Each node prints its own errors.", "All nodes print the failure that came first."),
    Row(
        "a restart",
        "Each worker is a new Python.",
        "Workers are [forked](../concepts/fast-restarts.md) from a process that has done their imports.",
    ),
    Row(
        "a hang",
        "It is silent until a collective times out.",
        "An [alert](../troubleshooting/hangs-and-alerts.md#stalls) shows the line at which each rank waits.",
    ),
    Row(
        "the end",
        "A finished node waits 300 s for the others.",
        "It waits for them without a limit, unless you give `--exit-barrier-timeout`.",
    ),
    Row(
        "lines of several workers on a terminal, or with `2>&1`",
        "They have no prefix.",
        "They [begin with `[host:rank]`](../reference/rdzvrun.md#the-console).",
        _without_prefixes,
    ),
    Row("a fork that outlives its worker", "It lives on.", "It ends, unless it has started a program.", _without_forks),
    Row(
        "programs in the background, after a failure",
        "They live on.",
        "They [end](../reference/rdzvrun.md#processes-that-a-script-leaves).",
        _without_background_of_failures,
    ),
    Row(
        "nodes with different versions of the script",
        "They train together.",
        "They [form no round](../reference/failure-rules.md#one-program).",
    ),
    Row(
        "`srun` without `--nnodes`",
        "Each node trains alone.",
        "It is refused. Give `--nnodes`, or `--standalone` for separate jobs.",
    ),
    Row(
        "Ctrl-C on one node, in a job with restarts",
        "The other nodes fail.",
        "They [wait for a node](../reference/failure-rules.md#a-job-without-fault-tolerance). "
        "[`rdzvctl close`](../reference/rdzvctl.md#change-a-job) ends the job on all nodes.",
    ),
    Row(
        "the exit code",
        "It is 0 or 1.",
        "It [shows whether to run the job again](../reference/rdzvrun.md#exit-codes).",
    ),
)


def differences(case: Case, theirs: Observation, ours: Observation) -> list[str]:
    """Return a line for each difference that no row has."""
    theirs, ours = (_comparable(case, it) for it in (theirs, ours))
    found = []
    for name in (it.name for it in fields(Observation)):
        wanted, got = getattr(theirs, name), getattr(ours, name)
        if isinstance(wanted, dict):
            wanted, got = dict(wanted.items() - got.items()), dict(got.items() - wanted.items())
        if wanted != got:
            found.append(f"{name}: {len(wanted)} under torchrun, {wanted!r:.200}; {len(got)} here, {got!r:.200}")
    return found


def _comparable(case: Case, seen: Observation) -> Observation:
    for row in ROWS:
        seen = seen if row.remove is None else row.remove(case, seen)
    writers = set(re.findall(rb"out: (\d+)", seen.stdout))
    if len(writers) > 1 or len(case.launches) > 1:  # their lines come in any order
        seen = replace(seen, stdout=b"".join(sorted(seen.stdout.splitlines(keepends=True))))
    return seen


def with_table(page: str) -> str:
    rows = "".join(f"| {it.topic} | {it.torchrun} | {it.rdzvrun} |\n" for it in ROWS)
    return re.sub(re.escape(HEADER) + r"(?:\|.*\n)*", lambda _: HEADER + rows, page)


if __name__ == "__main__":
    PAGE.write_text(with_table(PAGE.read_text()))
