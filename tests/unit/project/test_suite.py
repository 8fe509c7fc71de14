"""The tests themselves are in order."""

import ast
import json
import os
import re
import subprocess
import sys
from itertools import product
from typing import NamedTuple

import pytest

from tests import targets
from tests.paths import ROOT
from tests.releases import LAST

pytestmark = pytest.mark.xdist_group("suite")  # they share one collection of all cases

# These run other tests against changed source, and expect them to fail.
MUTATION_TESTS = {"tests/sim/test_mutations.py", "tests/sim/test_engine_mutations.py"}


class Rescue(NamedTuple):
    driver: str
    store: str
    sharding: str
    runs: str
    case: str


def imported(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (it.name for it in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{it.name}" for it in node.names)


def test_no_module_imports_a_test_file():
    importers = {
        str(path.relative_to(ROOT))
        for path in (ROOT / "tests").rglob("*.py")
        if any(name.startswith("tests.") and ".test_" in name for name in imported(path))
    }
    assert importers == MUTATION_TESTS, "move what they share to a module without `test_`, or to conftest.py"


LIST_CASES = """
import json, pathlib, sys, pytest
from tests import targets
class Lister:
    def pytest_collection_finish(self, session):
        cases = {item.nodeid: targets.target_of_item(item) for item in session.items}
        pathlib.Path(sys.argv[1]).write_text(json.dumps(cases))
sys.exit(pytest.main(["--collect-only", "-qq", *sys.argv[2:]], plugins=[Lister()]))
"""
OWN_TARGETS = {"cuda", "lives", "platforms"}  # folders that tests/targets.py does not divide
IN_CI = ("test", *targets.PARTS, "system")


def recipes(*names):
    return subprocess.check_output(["make", "--dry-run", *names], cwd=ROOT, text=True)


@pytest.fixture(scope="module")
def cases(tmp_path_factory):
    """Return the target of each case."""
    path = tmp_path_factory.mktemp("suite") / "cases.json"
    folders = {file.relative_to(ROOT).parts[1] for file in (ROOT / "tests").rglob("test_*.py")} - OWN_TARGETS
    listed = {entry.partition("::")[0] for entry in targets.release_list() if entry.startswith("tests/cuda/")}
    command = [sys.executable, "-c", LIST_CASES, path, *(f"tests/{name}" for name in sorted(folders)), *listed]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(path.read_text())


@pytest.fixture(scope="module")
def in_ci(cases):
    named = re.findall(r"'(tests/[^']+)'", recipes("test-frameworks", "test-promises"))
    return {case for case, target in cases.items() if target in IN_CI or {case, case.partition("[")[0]} & set(named)}


def test_each_case_has_one_target_whose_recipe_collects_it(cases):
    commands = recipes("test", "test-parts", "test-system", "test-release").splitlines()
    words = [command.split() for command in commands]
    lost = []
    for case, target in cases.items():
        folders = [word for line in words if f"--target={target}" in line for word in line if word.startswith("tests/")]
        is_collected = case.startswith(tuple(folders)) and targets.may_have(case.partition("::")[0], target)
        if target != "slow" and not is_collected:
            lost.append((case, target))
    assert lost == []
    assert set(cases.values()) == set(targets.TARGETS)


def test_each_entry_of_the_list_for_a_release_exists(cases):
    found = {entry for case in cases for entry in targets.entries_of(case)}
    assert targets.release_list().keys() - found == set()


def test_ci_runs_an_upgrade_and_a_case_of_each_security_promise(in_ci):
    rows = re.findall(r"`(tests/\S+\.py):(\w+)`", (ROOT / "SECURITY.md").read_text())
    promised = {f"{path}::{name}" for path, name in rows}
    assert promised - {case.partition("[")[0] for case in in_ci} == set(), "add it to `make test-promises`"
    assert any(case.endswith(f"is_upgraded[{LAST}]") for case in in_ci)


def rescues_section():
    return (ROOT / "tests/README.md").read_text().partition("## The rescues that must pass")[2].partition("\n## ")[0]


def test_ci_resumes_from_each_place(cases):
    rows = dict(re.findall(r"^\| ([\w ]+) \| `(\S+)` \|$", rescues_section(), re.MULTILINE))
    assert list(rows) == ["a partner", "a bucket", "a private disk"]
    assert {cases[f"tests/e2e/rescue/{case}"] for case in rows.values()} == {"system"}


def test_each_rescue_of_the_table_runs_where_it_says(cases, in_ci):
    row = r"^\| (.+?) \| (\w+) \| .+? \| (.+?) \| (.+?) \| `(\S+)` \|$"
    rescues = [Rescue(*cells) for cells in re.findall(row, rescues_section(), re.MULTILINE)]
    drivers = {"trainer", "loop", "script's checkpoint"}
    assert {rescue.driver for rescue in rescues if rescue.runs == "test"} == drivers
    stores = {(rescue.driver, rescue.store) for rescue in rescues if rescue.runs != "release"}
    assert stores == set(product(drivers, ("survivor", "slots")))
    shardings = {(rescue.driver, name) for rescue in rescues for name in re.findall(r"\w+", rescue.sharding)}
    wanted = set(product(drivers, ("DDP", "FSDP1", "FSDP2", "HSDP", "TP", "ZeRO")))
    assert wanted - shardings == {("script's checkpoint", "FSDP1")}
    for rescue in rescues:
        case = os.path.normpath(f"tests/e2e/rescue/{rescue.case}")
        runs = "CI" if case in in_ci and cases[case] != "test" else cases[case].removesuffix("-frameworks")
        assert runs == rescue.runs, case
