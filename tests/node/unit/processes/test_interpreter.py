"""The launcher checks the interpreter of the workers before it starts any."""

from __future__ import annotations

import importlib.util
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from rdzv.node.cli.options import parse
from rdzv.node.processes.interpreter import active_python, notes, problem
from tests.support.e2e.harness import RDZVRUN


@pytest.fixture
def bare(tmp_path: Path) -> str:
    """Return an interpreter without torch: ours, without the packages installed for it."""
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nexec "{sys.executable}" -S "$@"\n')
    python.chmod(0o755)
    return str(python)


def test_an_interpreter_without_torch_is_named_with_a_remedy(bare: str) -> None:
    options = parse([__file__], {})
    assert problem(options, {"PYTHON_EXEC": bare}) == f"no torch in {bare}: {bare} -m pip install torch"
    assert problem(options, {}) == ""
    assert problem(options, {"PYTHON_EXEC": sys.executable}) == ""


def test_no_worker_starts_without_torch(bare: str, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text("print('ran')\n")
    done = subprocess.run(
        [RDZVRUN, "--max-restarts=20", str(script)],
        env={"PYTHON_EXEC": bare, "PATH": "/usr/bin:/bin"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr == f"rdzvrun: error: no torch in {bare}: {bare} -m pip install torch\n"


def test_torch_beside_the_script_is_enough(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A checkout of torch has this layout."""
    script = tmp_path / "script.py"
    script.write_text("")
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: None)
    options = parse([str(script)], {})
    assert problem(options, {}).startswith("no torch in ")
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch" / "__init__.py").write_text("")
    assert problem(options, {}) == ""


def test_a_program_needs_no_torch_and_a_missing_one_is_reported_later(bare: str) -> None:
    assert problem(parse(["--no-python", "true"], {}), {"PYTHON_EXEC": bare}) == ""
    assert problem(parse([__file__], {}), {"PYTHON_EXEC": "/nowhere/python"}) == ""


def test_a_missing_module_is_reported_before_any_worker_starts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The check imports neither the module nor its packages."""
    (tmp_path / "package" / "inner").mkdir(parents=True)
    (tmp_path / "train.py").write_text("raise SystemExit('imported')\n")
    (tmp_path / "package" / "__init__.py").write_text("raise SystemExit('imported')\n")
    (tmp_path / "package" / "train.py").touch()
    (tmp_path / "package" / "inner" / "__main__.py").touch()
    monkeypatch.chdir(tmp_path)
    for module in ("train", "package.train", "package.inner", "json.tool"):
        assert problem(parse(["-m", module], {}), {}) == ""
    for module in ("nosuch", "nosuch.train", "train.train"):
        found = problem(parse(["-m", module], {}), {})
        assert found == f"-m {module}: no such module in {tmp_path}, nor installed for {sys.executable}"
    assert problem(parse(["-m", "train.py"], {}), {}).endswith("; for the script train.py, leave out -m")


def test_a_package_may_define_where_its_modules_are(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "package").mkdir()
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "package" / "__init__.py").write_text("__path__.append('elsewhere')\n")
    (tmp_path / "elsewhere" / "train.py").touch()
    monkeypatch.chdir(tmp_path)
    assert problem(parse(["-m", "package.train"], {}), {}) == ""
    assert problem(parse(["-m", "package.nosuch"], {}), {}).startswith("-m package.nosuch: no such module")


@pytest.mark.parametrize(
    ("found", "note"),
    [
        ("3 11 1 1", None),
        ("3 11 1 0", None),
        ("3 9 1 1", "PYTHON_EXEC is Python 3.9: --progress=optimizer has no effect, because it needs 3.10"),
    ],
)
def test_an_interpreter_that_cannot_report_the_steps_of_optimizers_is_named(
    tmp_path: Path, found: str, note: str | None
) -> None:
    """`found`: its version, and whether it has torch and rdzv."""
    python = tmp_path / "python"
    python.write_text(f"#!/bin/sh\necho {found}\n")
    python.chmod(0o755)
    options = parse(["--progress=optimizer", "--start-method=exec", __file__], {})
    assert notes(options, {"PYTHON_EXEC": str(python)}) == ([note.format(python)] if note else [])


def fake_python(folder, answer):
    """`answer`: its version, and whether it has torch and rdzv."""
    python = folder / "bin/python"
    python.parent.mkdir(parents=True)
    python.write_text(f"#!/bin/sh\necho {answer}\n")
    python.chmod(0o755)
    return str(python)


def test_the_active_python_is_taken_only_if_it_has_the_torch_that_ours_lacks(tmp_path, monkeypatch):
    python = fake_python(tmp_path / "with", "3 12 1 0")
    fake_python(tmp_path / "without", "3 12 0 0")
    conda = {"CONDA_PREFIX": str(tmp_path / "with"), "PATH": ""}
    assert active_python(conda) == ""
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: None)
    assert active_python(conda) == python
    assert active_python({"PATH": str(tmp_path / "with/bin")}) == python
    assert active_python(conda | {"PYTHON_EXEC": "other"}) == ""
    assert active_python(conda | {"VIRTUAL_ENV": str(tmp_path / "without")}) == ""
    assert active_python({"PATH": ""}) == ""
    venv = fake_python(tmp_path / "venv", "3 12 1 0")
    assert active_python(conda | {"PATH": str(tmp_path / "venv/bin")}) == venv


def test_a_torch_in_the_python_path_is_not_our_own(tmp_path, monkeypatch):
    python = fake_python(tmp_path / "module", "3 12 1 0")
    (tmp_path / "packages/torch").mkdir(parents=True)
    (tmp_path / "packages/torch/__init__.py").touch()
    environ = {"PATH": str(tmp_path / "module/bin"), "PYTHONPATH": str(tmp_path / "packages")}
    monkeypatch.delitem(sys.modules, "torch", raising=False)
    monkeypatch.setattr(sys, "path", [environ["PYTHONPATH"], *sys.path])
    assert active_python(environ) == "", "this environment has a torch too"
    monkeypatch.setattr(sys, "path", [environ["PYTHONPATH"]])
    assert active_python(environ) == python


def test_a_rescue_without_the_package_gets_the_command_that_installs_it(tmp_path):
    python = fake_python(tmp_path, "3 12 1 0")
    (note,) = notes(parse(["--rescue", __file__], {}), {"PYTHON_EXEC": python})
    assert note.startswith("--rescue has no effect without rendezvousd in the workers' Python: uv pip install")
    assert Path(shlex.split(note.partition(": ")[2])[-1]).exists()
