"""The signs of a failed or idle start."""

import sys

import pytest

from rdzv.node.agent.diagnosis import symptoms
from rdzv.node.cli.options import parse
from rdzv.node.cli.script_source import sources
from rdzv.node.processes.interpreter import other_environment
from rdzv.node.schedulers import slurm

pytestmark = pytest.mark.smoke

DECLARES = 'parser.add_argument(\n    "--local_rank", type=int)\n'
USES = "torch.cuda.set_device(args.local_rank)\n"
BATCH = {"SLURM_JOB_NUM_NODES": "2"}


@pytest.mark.parametrize(
    ("error", "path"),
    [
        ("FileNotFoundError: [Errno 2] No such file or directory: 'data/index.pt'", "data/index.pt"),
        ('FileNotFoundError: [Errno 2] No such file or directory: "it\'s here"', "it's here"),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'a.tmp' -> 'a'", "a.tmp"),
        ("FileNotFoundError: No such file or directory: /m/model.safetensors", "/m/model.safetensors"),
        ("FileNotFoundError: Unable to find '/d/train.json'", "/d/train.json"),
        ("FileNotFoundError: /d/x.txt not found.", "/d/x.txt"),
        ("PermissionError: [Errno 13] Permission denied: 'x'", ""),
        ("OSError: [Errno 28] No space left on device: 'x'", ""),
        ("KeyError: 'x'", ""),
    ],
)
def test_the_path_of_a_missing_file_is_found(error, path):
    assert symptoms.missing_file(f'Traceback (most recent call last):\n  File "t.py", line 1\n{error}\n') == path


@pytest.mark.parametrize(
    ("texts", "warns"),
    [
        ([DECLARES + USES], True),
        ([DECLARES, USES], True),
        ([DECLARES], False),
        ([USES], False),
        (['# parser.add_argument("--local_rank")\n' + USES], False),
        ([DECLARES + USES, 'os.environ["LOCAL_RANK"]'], False),
        ([DECLARES + "args.local_rank = rank % 8\n" + USES], False),
    ],
)
def test_a_script_that_needs_the_argument_local_rank_is_recognised(texts, warns):
    assert symptoms.of_local_rank("t.py", texts).endswith("add --local_rank='${local_rank}' to its arguments") == warns


def test_the_sources_are_the_script_and_its_own_modules(tmp_path):
    (tmp_path / "lib").mkdir()
    files = {
        "t.py": "import os, util as u\nfrom lib import dist\n",
        "util.py": "import deep, t",
        "lib/dist.py": "d",
        "other.py": "o",
        "deep.py": "p",
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    options = parse([str(tmp_path / "t.py")], {})
    assert set(sources(options)) == set(files.values()) - {"o"}


@pytest.mark.parametrize(
    "files",
    [
        {"t.py": "from config import (\n    RATE,\n)\n", "config.py": "c"},
        {"t.py": "from lib import (  # (two)\n    a,\n    b as c,\n)\n", "lib/a.py": "a", "lib/b.py": "b"},
        {"t.py": "import os, \\\n    a\nx = 1; import b\nif x: import c\n", "a.py": "a", "b.py": "b", "c.py": "c"},
        {"t.py": "from config import *\n", "config.py": "c"},
        {"t.py": "import lib.a", "lib/__init__.py": "i", "lib/a.py": "a"},
        {"t.py": "import lib.sub.a", "lib/sub/a.py": "from ..config import RATE", "lib/config.py": "c"},
        {"t.py": "import u, lib.a", "u.py": "u", "lib/a.py": "from . import u", "lib/u.py": "another u"},
        {"t.py": f"from torch import {', '.join(f'n{number}' for number in range(600))}\nimport a", "a.py": "a"},
    ],
)
def test_the_sources_follow_each_form_of_an_import(tmp_path, files):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert sorted(sources(parse([str(tmp_path / "t.py")], {}))) == sorted(files.values())


@pytest.mark.parametrize(
    ("environ", "warns"),
    [(BATCH, True), ({}, False), ({"SLURM_JOB_NUM_NODES": "1"}, False), ({**BATCH, "SLURM_STEP_ID": "0"}, False)],
)
def test_a_batch_script_of_several_nodes_needs_srun(environ, warns):
    assert ("srun" in slurm.batch_script_warning(environ)) == warns


@pytest.mark.parametrize("variable", ["VIRTUAL_ENV", "CONDA_PREFIX"])
def test_another_active_environment_is_named_with_the_fix(tmp_path, variable):
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/python").symlink_to(sys.executable)
    assert other_environment({variable: str(tmp_path)}).endswith(f"or set PYTHON_EXEC={tmp_path}/bin/python")
    assert not other_environment({variable: str(tmp_path), "PYTHON_EXEC": "python"})
    assert not other_environment({variable: sys.prefix})


@pytest.mark.parametrize(
    ("frame", "module", "is_ours"),
    [("train.py", "rdzv", True), ("/tool/rdzv/__init__.py", "grpc", True), ("train.py", "grpc", False)],
)
def test_a_missing_package_is_ours_only_if_rdzv_has_imported_it(frame, module, is_ours):
    text = f'  File "{frame}", line 1, in <module>\nModuleNotFoundError: No module named {module!r}'
    assert symptoms.lacks_rdzv(text) is is_ours
