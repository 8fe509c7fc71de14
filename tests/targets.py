"""Which target of the Makefile runs a case. Its folder and its marks decide, so a new test needs no entry here.

`pytest --target=rescue` runs the cases of `make test-rescue`, and collects only the files that can have any.
"""

from __future__ import annotations

import functools
from collections.abc import Collection
from pathlib import Path

import pytest

from tests.paths import ROOT

RELEASE_LIST = ROOT / "tests/release.txt"

# The longest folder that contains a file decides.
PARTS = {
    "daemon": ("unit/daemon", "unit/operator", "sim", "transcripts", "wire", "e2e/daemon"),
    "launcher": ("unit/node", "unit/bare", "unit/net", "e2e/node", "e2e/bare", "e2e/torchrun"),
    "worker": (
        *("unit/api", "unit/compat", "unit/inprocess", "unit/integrations", "unit/page", "unit/state"),
        *("e2e/api", "e2e/inprocess", "e2e/integrations"),
    ),
    "rescue": ("unit/rescue", "unit/observer", "unit/mover", "unit/lives", "e2e/rescue"),
    "project": ("unit", "e2e", "docs", "chaos"),
}
# `make test` has the cases of these folders that are not marked `deep`.
QUICK = ("unit/daemon", "unit/node/agent", "unit/node/cli", "transcripts", "chaos")
TARGETS = ("test", *PARTS, "system", "release", "release-frameworks", "slow")

_PART_OF_FOLDER = {f"tests/{folder}/": part for part, folders in PARTS.items() for folder in folders}
_QUICK = tuple(f"tests/{folder}/" for folder in QUICK)


@functools.cache
def release_list() -> dict[str, str]:
    """Return the target of each entry, which is its heading. An entry is a file, a test or a case."""
    entries = {}
    heading = ""
    for line in RELEASE_LIST.read_text().splitlines():
        if line.startswith("["):
            heading = line.strip("[]")
        elif line and not line.startswith("#"):
            entries[line] = heading
    return entries


def entries_of(case: str) -> list[str]:
    """Return the entries of the release's list that include this case, the narrowest first."""
    return [name for name in (case, case.partition("[")[0], case.partition("::")[0]) if name in release_list()]


def part_of(path: str) -> str:
    """Return the part of a file or a case. Empty: its folder has its own target, as tests/lives has."""
    folders = [folder for folder in _PART_OF_FOLDER if path.startswith(folder)]
    return _PART_OF_FOLDER[max(folders, key=len)] if folders else ""


def target_of(case: str, marks: Collection[str]) -> str:
    if entries := entries_of(case):
        return release_list()[entries[0]]
    if "slow" in marks:
        return "slow"
    if "system" in marks:
        return "system"
    if "deep" not in marks and ("smoke" in marks or case.startswith(_QUICK)):
        return "test"
    return part_of(case)


def may_have(path: str, target: str) -> bool:
    """Return whether a test file can have cases of a target, without the cost of importing it."""
    match target:
        case "test":
            return path.startswith(_QUICK) or "mark.smoke" in (ROOT / path).read_text()
        case "system":
            return any(word in (ROOT / path).read_text() for word in ("mark.system", "needs."))
        case "release" | "release-frameworks":
            return any(entry.partition("::")[0] == path for entry in release_list())
        case "slow":
            return True
        case _:
            return part_of(path) == target


def target_of_item(item: pytest.Item) -> str:
    return target_of(item.nodeid, {mark.name for mark in item.iter_markers()})


class Selection:
    """The plug-in of pytest that `--target` adds."""

    def __init__(self, targets: Collection[str]) -> None:
        self._targets = targets

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        if not collection_path.match("test_*.py"):
            return None
        path = str(collection_path.relative_to(ROOT))
        return None if any(may_have(path, target) for target in self._targets) else True

    @pytest.hookimpl(wrapper=True)  # before xdist adds the groups to the names
    def pytest_collection_modifyitems(self, config, items):
        is_wanted = {item: target_of_item(item) in self._targets for item in items}
        config.hook.pytest_deselected(items=[item for item in items if not is_wanted[item]])
        items[:] = [item for item in items if is_wanted[item]]
        items.sort(key=lambda item: not item.nodeid.startswith("tests/e2e/rescue/"))  # the longest cases begin first
        return (yield)
