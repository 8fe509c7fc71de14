"""The variables that a script sets, by its source."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from rdzv.bare.script import ScriptCommand
from rdzv.bare.warm.script_variables import variables_set_by


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ('os.environ["MODE_A"] = "1"', {"MODE_A": "1"}),
        ("os.environ['MODE_A'] = str(count)", {"MODE_A": ""}),
        ('if x:\n    environ.setdefault("MODE_A", "1")', {"MODE_A": "1"}),
        ('os.environ.update({\n    "MODE_A": "1",\n    "MODE_B": x,\n})', {"MODE_A": "1", "MODE_B": ""}),
        ('os.environ.update(MODE_A="1", MODE_B="2")', {"MODE_A": "1", "MODE_B": "2"}),
        ('os.putenv("MODE_A", "1")', {"MODE_A": "1"}),
        ('os.environ["GIVEN"] = "other"', {"GIVEN": "other"}),
        ('os.environ["GIVEN"] = "same"', {}),
        ('os.environ["GIVEN"] = value', {}),
        ('#  os.environ["MODE_A"] = "1"', {}),
        ('print(os.environ["MODE_A"], os.environ.get("MODE_A", "1"), os.getenv("MODE_A", "1"))', {}),
        ('if os.environ["MODE_A"] == "1": os.environ.pop("MODE_A", None)', {}),
        ("\xff\x00", {}),
    ],
)
def test_a_source_shows_what_it_sets(tmp_path: Path, text: str, found: dict[str, str]) -> None:
    path = tmp_path / "train.py"
    path.write_text(text, encoding="latin-1")
    assert variables_set_by(ScriptCommand(["python", "-u", str(path)]), {"GIVEN": "same"}) == found


def test_modules_beside_the_script_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = {
        "main.py": "import os, torch, one\nfrom tools import three as x\ndef f():\n    from tools.deep.four import y",
        "one.py": "import main\nimport nothing_like_this",
        "two.py": "",
        "tools/__init__.py": "from . import two",
        "tools/two.py": "",
        "tools/three.py": "from .deep import five",
        "tools/deep/four.py": "from ..six import z",
        "tools/deep/five.py": "",
        "tools/six.py": "",
    }
    for name, text in files.items():
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True, parents=True)
        path.write_text(f'{text}\nos.environ["{_variable(name)}"] = "1"')
    monkeypatch.chdir(tmp_path)
    found = variables_set_by(ScriptCommand(["python", "-u", "main.py"]), {}).keys()
    assert found == {_variable(name) for name in files} - {"TWO"}
    found = variables_set_by(ScriptCommand(["python", "-u", "-m", "tools.three"]), {}).keys()
    assert found == {"TOOLS_INIT", "TOOLS_TWO", "TOOLS_THREE", "TOOLS_DEEP_FIVE"}


def _variable(name: str) -> str:
    return name.removesuffix(".py").replace("/", "_").replace("__", "").upper()


@pytest.mark.parametrize("argv", [["nowhere.py"], ["-m", "nowhere"], ["-m", "torch.distributed.run"], [os.devnull]])
def test_a_script_elsewhere_is_no_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, argv: list[str]) -> None:
    monkeypatch.chdir(tmp_path)
    assert variables_set_by(ScriptCommand(["python", "-u", *argv]), {}) == {}
