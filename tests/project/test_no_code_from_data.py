"""No data from the network, from files or from users becomes code. The exceptions are listed with their reasons."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from tests.support.paths import ROOT

# Modules that make objects of any type from bytes, and functions that run text as code or as a shell command.
MODULES = {"pickle", "marshal", "shelve", "dill", "cloudpickle", "jsonpickle", "yaml"}
FUNCTIONS = {"eval", "exec", "system", "popen", "getoutput", "getstatusoutput", "create_subprocess_shell"}
ALLOWED = {
    # torchrun's process and its own child exchange their values over a socket pair, which no other process can open.
    ("client/rdzv/torchrun/session_process.py", "pickle"),
    # Workers of a job send each other their state, as torch's broadcast_object_list() does. All run the same script.
    *((f"client/rdzv/inprocess/{name}.py", "pickle") for name in ("transfer", "own", "sharing")),
    ("client/rdzv/inprocess/tracker.py", "pickle"),
    *((f"client/rdzv/state/{name}.py", "pickle") for name in ("exchange", "values")),
    # The same through the store, signed with a secret from a collective.
    ("client/rdzv/state/judging.py", "pickle"),
    # A rank copies its own position.
    ("client/rdzv/rescue/worker/drivers/trainer/run.py", "pickle"),
    # Its unpickler makes only tensors and plain values.
    ("client/rdzv/rescue/observer/decoding.py", "pickle"),
    # Its unpickler finds only the types of tables, and what makes them. It reads what workers of the job have written.
    ("client/rdzv/rescue/observer/tables.py", "pickle"),
    # Only for an exception, and for checksums. They load nothing.
    *((f"client/rdzv/rescue/observer/{name}.py", "pickle") for name in ("codec", "digests", "rows")),
    ("client/rdzv/rescue/observer/rows.py", "marshal"),
    # In a rehearsal, a launcher reads what its own workers have written to a folder that only their user can open.
    ("client/rdzv/rehearsal/reading.py", "pickle"),
    ("client/rdzv/rehearsal/node.py", "pickle"),
    # Only for its exception. A rescue is read with weights_only=True.
    ("client/rdzv/rescue/worker/files/reading.py", "pickle"),
    # state.restore() loads the file that the script names, with the same values. Its documentation says so.
    ("client/rdzv/inprocess/saving.py", "pickle"),
    # Checkpoints are read with an unpickler that replaces every class and function with one that does nothing.
    ("client/rdzv/api/checkpoints/files.py", "pickle"),
    # A forked worker runs the user's training script, as `python script.py` does.
    ("client/rdzv/bare/script.py", "exec"),
    # It also repeats a statement of an installed module that the script imports.
    ("client/rdzv/bare/warm/preload/known.py", "exec"),
}


def risks(path: Path) -> set[str]:
    """Return what a file uses of the above."""
    found = set()
    for node in ast.walk(ast.parse(path.read_text())):
        match node:
            case ast.Import(names=names):
                found |= {alias.name.partition(".")[0] for alias in names} & MODULES
            case ast.ImportFrom(module=str(module)):
                found |= {module.partition(".")[0]} & MODULES
            case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)) if name in FUNCTIONS:
                found.add(name)
            case ast.keyword(arg="shell", value=value) if not (
                isinstance(value, ast.Constant) and value.value is False
            ):
                found.add("shell")
    return found


def test_the_product_has_only_the_listed_exceptions() -> None:
    files = [path for folder in ("rendezvousd", "client") for path in (ROOT / folder).rglob("*.py")]
    assert len(files) > 100
    assert {(str(path.relative_to(ROOT)), risk) for path in files for risk in risks(path)} == ALLOWED


@pytest.mark.parametrize(
    ("code", "risk"),
    [
        ("import pickle", "pickle"),
        ("from yaml import load", "yaml"),
        ("eval(text)", "eval"),
        ("os.system(text)", "system"),
        ("subprocess.run(text, shell=True)", "shell"),
    ],
)
def test_each_of_them_is_found(tmp_path: Path, code: str, risk: str) -> None:
    (tmp_path / "code.py").write_text(code)
    assert risks(tmp_path / "code.py") == {risk}
