"""A cached graph finds the tuning of its kernels in another folder, with Inductor's real classes."""

import shutil
import subprocess
import sys

import pytest

from rdzv.bare import hooks
from rdzv.node.launcher.compile_cache import host
from tests.support.slow import slow

# `compile` stores a tuner as a graph does, and `load` does what Inductor does with it after a hit of the graph.
SCRIPT = """
import os, pickle, sys, types
import triton
from torch._inductor.runtime import triton_heuristics as inductor

configs = [triton.Config({"XBLOCK": size}, num_warps=4, num_stages=1) for size in (128, 256)]
folder = os.environ["TORCHINDUCTOR_CACHE_DIR"]
if sys.argv[1] == "compile":
    filename = os.path.join(folder, "ab", "cabkernel.py")
    cache = inductor.check_autotune_cache(configs, filename, {})[1]
    with open("graph", "wb") as file:
        pickle.dump({"filename": filename, "save_cache_hook": cache.save}, file)
    cache.save(configs[1], 1)
else:
    class Tuner(inductor.CachingAutotuner):
        _could_rblock_scale = False
        is_statically_launchable = lambda self: True
        __init__ = lambda self: None

    tuner = Tuner()
    with open("graph", "rb") as file:
        vars(tuner).update(pickle.load(file), inductor_meta={})
    tuner.compile_results = [types.SimpleNamespace(config=config) for config in configs]
    tuner.recheck_autotune_cache(None)
    print([result.config.kwargs["XBLOCK"] for result in tuner.compile_results])
    tuner.save_cache_hook(configs[1], 1)
"""


@pytest.mark.parametrize("has_hooks", [True, slow(False)])
def test_the_tuning_is_found_and_saved_in_the_new_folder(tmp_path, monkeypatch, has_hooks):
    old, new = tmp_path / "old", tmp_path / "new"
    (tmp_path / "script.py").write_text(SCRIPT)

    def run(mode, folder, *wanted):
        monkeypatch.setenv(host.INDUCTOR, str(folder))
        command = [sys.executable, "-u", hooks.__file__, ",".join(wanted), sys.executable, "-u", "script.py", mode]
        return subprocess.check_output(command, cwd=tmp_path, text=True)

    run("compile", old, "crashes")
    shutil.move(old, new)
    printed = run("load", new, *(host.HOOKS if has_hooks else ["crashes"]))
    assert (printed, old.exists()) == (("[256]\n", False) if has_hooks else ("[128, 256]\n", True))
