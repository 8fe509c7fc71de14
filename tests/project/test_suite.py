"""The tests themselves are in order."""

import ast

from tests.support.paths import ROOT

# These run other tests against changed source, and expect them to fail.
MUTATION_TESTS = {"tests/daemon/sim/test_mutations.py", "tests/daemon/sim/test_engine_mutations.py"}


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
