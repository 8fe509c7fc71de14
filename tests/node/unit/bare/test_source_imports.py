"""A spare also preloads the slow modules that a package imports only during a training."""

import pytest

from rdzv.bare.warm.preload import source
from rdzv.bare.warm.preload.lesson import named_task
from rdzv.bare.warm.preload.tested import IMPORTED_LATE


def modules_of(tmp_path, text, args):
    (tmp_path / "train.py").write_text(text)
    source.add_imports(task := named_task([], is_slow=False), str(tmp_path / "train.py"), None, args)
    return [step[0] for step in task["steps"]]


@pytest.mark.parametrize(
    ("late", "text", "args", "modules"),
    [
        ("torch.nn", "import torch.optim", [], ["torch.optim", "torch", "torch.nn"]),
        ("torch.nn", "import json", ["--torch=a.json"], ["json", "torch", "torch.nn"]),
        ("torch.nn", "import json", ["torch"], ["json"]),
        ("torch.nn.missing.too", "import torch", [], ["torch", "torch.nn"]),
        ("pytest.missing", "", ["--pytest"], []),
    ],
)
def test_a_late_import_is_added_if_its_tested_package_is_used(tmp_path, monkeypatch, late, text, args, modules):
    monkeypatch.setattr(source, "IMPORTED_LATE", (late,))
    assert modules_of(tmp_path, text, args) == modules


def test_an_optional_package_is_added_if_it_is_listed_and_its_user_is_imported(monkeypatch):
    monkeypatch.setattr(source, "IMPORTED_IF_INSTALLED", {"os": ("json", "pytest"), "missing": ("csv",)})
    task = named_task([], is_slow=False)
    assert source.later_modules(task) == []
    assert source.later_modules({**task, "reads_source": True}) == ["json"]


@pytest.mark.slow
def test_deepspeed_has_its_late_import(tmp_path):
    pytest.importorskip("deepspeed")
    assert modules_of(tmp_path, "", ["--deepspeed", "zero.json"])[-1] in IMPORTED_LATE
