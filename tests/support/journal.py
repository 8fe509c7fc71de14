"""Record the result and the duration of each case. `make test-slow CONTINUE=1` continues from such a journal.

Each line of the journal is one `Entry` as JSON, and a case's last line counts. A case that has passed is then left out
at later commits too, because a fix must not repeat hours of other cases. Without CONTINUE, make begins a new journal.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

import pytest

from tests.support.paths import ROOT

_GROUP = re.compile(r"@[^\]@/]+$")  # xdist appends it to the id of a case


@dataclass(frozen=True, kw_only=True)
class Entry:
    case: str
    packages: str  # the folders of build/ on PYTHONPATH, because some cases run with several torches
    commit: str
    result: str  # passed, failed or skipped
    seconds: float
    reason: str = ""  # of a skip


def read(path: Path) -> list[Entry]:
    """Return the entries, the oldest first. A line that a crash has cut short is left out, so its case runs again."""
    entries = []
    for line in path.read_bytes().splitlines():
        with suppress(ValueError, TypeError):
            entries.append(Entry(**json.loads(line)))
    return entries


def _prepare(path: Path) -> None:
    """Create the journal, or end its last line."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab") as file:
            if file.tell() and not path.read_bytes().endswith(b"\n"):
                file.write(b"\n")
    except OSError as error:
        raise pytest.UsageError(f"cannot write {path}: {error.strerror}") from None


def _commit() -> str:
    command = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip() or "unknown"


def _packages() -> str:
    folders = map(Path, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    return " ".join(folder.name for folder in folders if folder.parent.name == "build")


class Record:
    """The plug-in of pytest that `--record` adds. With xdist, only the main process writes the file."""

    def __init__(self, path: Path, config: pytest.Config) -> None:
        self._path = path.absolute()
        self._packages = _packages()
        self._commit = _commit()
        self._reports: dict[str, list[pytest.TestReport]] = defaultdict(list)
        self._is_worker = hasattr(config, "workerinput")
        if not self._is_worker:
            _prepare(self._path)

    def pytest_runtest_logreport(self, report):
        if self._is_worker:
            return
        self._reports[report.nodeid].append(report)
        if report.when not in ("setup", "call"):  # its teardown, or the crash of its process
            self._record(self._reports.pop(report.nodeid))

    def _record(self, reports: list[pytest.TestReport]) -> None:
        skips = [report.longrepr[2] for report in reports if report.skipped and not hasattr(report, "wasxfail")]
        if any(report.failed for report in reports):
            result = "failed"
        elif skips:
            result = "skipped"
        elif any(report.when == "call" for report in reports):
            result = "passed"
        else:
            return  # only its fixtures have run, as with --setup-only
        entry = Entry(
            case=_GROUP.sub("", reports[0].nodeid),
            packages=self._packages,
            commit=self._commit,
            result=result,
            seconds=round(sum(report.duration for report in reports), 2),
            reason=" ".join(skips),
        )
        with self._path.open("a") as file:
            file.write(json.dumps(asdict(entry)) + "\n")


class Journal(Record):
    """The plug-in that `--journal` adds. It also leaves out the cases that have passed."""

    def __init__(self, path: Path, config: pytest.Config) -> None:
        super().__init__(path, config)
        self._has_left_out = False
        if self._is_worker:
            self._earlier = config.workerinput["journal"]
        else:
            self._earlier = {entry.case: entry.result for entry in self._latest()}

    def _latest(self) -> list[Entry]:
        return list({entry.case: entry for entry in read(self._path) if entry.packages == self._packages}.values())

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node):
        """A worker that replaces a crashed one must collect the same cases."""
        node.workerinput["journal"] = self._earlier

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        self._has_left_out |= getattr(node, "workeroutput", {}).get("has_left_out", False)

    @pytest.hookimpl(trylast=True)  # after `-m` has selected
    def pytest_collection_modifyitems(self, config, items):
        """Earlier failures come last, so that a case that hangs cannot use up each run."""
        results = {item: self._earlier.get(_GROUP.sub("", item.nodeid)) for item in items}
        passed = [item for item in items if results[item] == "passed"]
        config.hook.pytest_deselected(items=passed)
        items[:] = [item for item in items if results[item] != "passed"]
        items.sort(key=lambda item: results[item] == "failed")
        self._has_left_out = bool(passed)
        if self._is_worker:
            config.workeroutput["has_left_out"] = self._has_left_out

    def pytest_sessionfinish(self, session):
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._has_left_out:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter):
        entries = self._latest()
        counts = Counter(entry.result for entry in entries)
        older = sum(entry.commit != self._commit for entry in entries)
        terminalreporter.write_line(
            f"{self._path} has {len(entries)} cases, {older} of them from other commits. "
            f"Failed: {counts['failed']}. Skipped: {counts['skipped']}."
        )
