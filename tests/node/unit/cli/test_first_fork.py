"""First fork."""

import pytest

from rdzv.node.cli.first_fork import SafeImports, safe_imports
from rdzv.node.cli.options import parse
from tests.support.paths import ROOT

MODULES = {"plain.py": "RATE = 1", "sets.py": "import os\nos.environ.update(read())", "model.py": "import torch"}


@pytest.mark.parametrize(
    ("source", "wanted"),
    [
        ("import os, plain, numpy\nimport torch\nos.environ.get('A'), os.environ['B'], model.eval()", "ALL"),
        ("os.environ['A'] = '1'\nos.environ.setdefault('B', '2')\nimport torch", "ALL"),
        ("import os\nos.environ.update(read())", "ALL"),  # it gets no module in advance
        ("from transformers import Trainer\nTrainer()", "ALL"),
        ("import torch\nos.environ.update(read())", "TORCH"),
        ("from model import Net\nimport dotenv", "TORCH"),
        ("import torch\nos.environ['TRITON_INTERPRET'] = '1'", "TORCH"),
        ("os.environ.update(read())\nimport torch", "NONE"),
        ("os.environ[name] = '1'\nimport torch", "NONE"),
        ("from os import environ as e\nimport torch", "NONE"),
        ("import dotenv\nimport torch", "NONE"),
        ("import sets\nimport torch", "NONE"),
        ("sys.path.insert(0, 'vendor')\nimport torch", "NONE"),
        ("exec(text)\nimport torch", "NONE"),
        ("def main():\n    import torch\nimport sets\nmain()", "NONE"),
        ("def later():\n    import model\nimport sets\nimport torch", "NONE"),
        ("import torch +", "NONE"),
    ],
)
def test_first_fork_needs_a_source_that_shows_that_it_is_safe(tmp_path, source, wanted):
    for name, text in {**MODULES, "train.py": source}.items():
        (tmp_path / name).write_text(text)
    script = str(tmp_path / "train.py")
    assert safe_imports(parse([script], {})).name == wanted
    assert safe_imports(parse(["--start-method=zygote", script], {})) is SafeImports.ALL


@pytest.mark.parametrize("script", ["examples/trouble.py", "tests/bench/features/worker.py"])
def test_first_fork_of_the_scripts_that_are_measured(script):
    assert safe_imports(parse([str(ROOT / script)], {})) is not SafeImports.NONE
