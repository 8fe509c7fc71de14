"""Modules that have moved still import by their former names."""

import pickle
import re
import subprocess
import sys

import pytest

import rdzv
from rdzv.compat import former_names
from rdzv.node.launcher import worker_env
from rdzv.rescue.node import hooks
from tests.releases import COMMITS, HERE
from tests.support.paths import ROOT

HOOKS = (
    *worker_env.STEP_HOOKS,
    *worker_env.COUNT_HOOKS,
    *worker_env.END_HOOKS,
    *worker_env.DRAIN_HOOKS,
    *hooks.RESCUE_HOOKS,
    *hooks.REHEARSAL_HOOKS,
)
IMPORT = """
import importlib, sys
import pytorch_lightning  # its callback takes the package that the script has imported
for target in sys.argv[1:]:
    name, _, function = target.partition(":")
    module = importlib.import_module(name)
    assert sys.modules[module.__name__] is module, f"{name} is loaded twice"
    assert not function or callable(getattr(module, function))
"""


def assert_imports(targets):
    done = subprocess.run([sys.executable, "-c", IMPORT, *targets], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_recorded_modules_hooks_and_programs_import():
    recorded = "".join((HERE / version / "surface.txt").read_text() for version in COMMITS)
    modules = set(re.findall(r"^python (rdzv\.integrations\.\w+\.[a-z_]+)$", recorded, re.MULTILINE))
    assert len(modules) > 16
    targets = [hook.partition("=")[2] for hook in HOOKS if "=rdzv." in hook]
    programs = ("rdzv.mover.main:main", "rdzv.storage.mover.main:main", "rdzv.torch_agent.session_process:main")
    # The adapter of torchtitan needs that package.
    assert_imports([it for it in (*sorted(modules), *targets, *programs) if "torchtitan" not in it])


def test_each_module_of_release_0_11_is_found():
    listing = ["git", "ls-tree", "-r", "--name-only", COMMITS["0.11"], "client/rdzv"]
    done = subprocess.run(listing, cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip("this checkout does not have the release")
    moved = [path for path in done.stdout.split() if not (ROOT / path).exists()]
    names = [path.removeprefix("client/").removesuffix(".py").removesuffix("/__init__") for path in moved]
    assert len(names) > 300
    lost = [name for name in names if not former_names.present_name(name.replace("/", "."))]
    # Only the launcher has imported its former watchers. rdzv.torchrun is a package of the same name now.
    watchers = ("agent/silence", "agent/stalls", *(f"launcher/watch/{it}" for it in ("joining", "stalls", "vitals")))
    assert lost == [*(f"rdzv/node/{name}" for name in watchers), "rdzv/torchrun"]


def test_a_pickle_finds_its_class():
    assert pickle.loads(b"crdzv.samples.sampler\nStepSampler\n.") is rdzv.StepSampler
    assert pickle.loads(b"crdzv.worker\nRound\n.") is rdzv.Round


@pytest.mark.parametrize("name", ["rdzv.nothing", "rdzv.rescue.nothing", "rdzv.storage.nothing"])
def test_a_name_that_never_existed_is_not_found(name):
    with pytest.raises(ModuleNotFoundError, match=name):
        __import__(name)
