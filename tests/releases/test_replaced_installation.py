"""A launcher starts no worker of another release (One release), and a hook that is missing is an error."""

import shutil
import subprocess
import sys

import pytest

from rdzv.bare import hooks
from rdzv.node.launcher import worker_env
from rdzv.rescue.node.hooks import REHEARSAL_HOOKS, RESCUE_HOOKS
from rendezvousd.common.exit_codes import RUN_AGAIN, USAGE
from rendezvousd.common.releases import OLDEST, VERSION
from tests.releases import HERE
from tests.support.e2e.harness import RDZVRUN
from tests.support.e2e.versioned import LAUNCHER
from tests.support.paths import ROOT
from tests.support.slow import slow

PACKAGES = ("client/rdzv", "rendezvousd")


def install(folder, version=VERSION):
    """Put this checkout into a folder, and return the environment that runs it.

    Running processes write bytecode into the old packages, so a complete copy takes their place by a rename.
    """
    for package in PACKAGES:
        target = folder / package
        copy = shutil.copytree(ROOT / package, target.with_suffix(".new"), ignore=shutil.ignore_patterns("*.pyc.*"))
        if (releases := copy / "common/releases.py").exists():
            releases.write_text(releases.read_text().replace(f'"{VERSION}"', f'"{version}"'))
        if target.exists():
            target.rename(target.with_suffix(".old"))
        copy.rename(target)
    return {"PYTHONPATH": f"{folder}:{folder / 'client'}", "PYTHONSAFEPATH": "1"}


def replace_in_step_4(jobs, env, replace, *options):
    """Return the launcher of upgraded.py, whose worker dies after `replace` has run."""
    script = shutil.copy(HERE / "upgraded.py", jobs.directory)
    kind = "rescued" if "--rescue" in options else "plain"
    words = ("--standalone", "--nproc-per-node=2", "--max-restarts=3", *options, script, kind)
    node = jobs.start("a", *LAUNCHER, *words, env=env, directory=jobs.directory)
    jobs.until(lambda: "waiting for the upgrade" in node.text(), "step 4")
    replace()
    (jobs.directory / "upgraded").touch()
    return node


@pytest.mark.parametrize(
    "options",
    [
        "--start-method=zygote",
        slow("--rescue"),
        slow("--start-method=exec"),
        slow("--progress=optimizer"),
        slow("--rescue --start-method=exec"),
    ],
)
def test_the_launcher_of_a_release_ends_with_a_line_after_an_upgrade(jobs, released, tmp_path, options):
    node = replace_in_step_4(jobs, released, lambda: install(tmp_path / "release"), *options.split())
    assert node.ends() == RUN_AGAIN
    assert f"this launcher has release {OLDEST}.0; its workers would have {VERSION}" in node.text()
    assert "round 3" not in node.text()


def test_a_worker_of_a_release_may_call_a_newer_rdzvctl(jobs, released):
    words = ("--standalone", "--no-python", "env", "-u", "PYTHONPATH", str(RDZVRUN.with_name("rdzvctl")), "--version")
    node = jobs.start("a", *LAUNCHER, *words, env=released)
    assert (node.ends(), f"rdzvctl {VERSION}" in node.text()) == (0, True)


@pytest.mark.parametrize("options", ["--start-method=zygote", slow("--rescue")])
def test_one_release_a_launcher_leaves_after_an_upgrade(jobs, tmp_path, options):
    env = install(tmp_path)
    node = replace_in_step_4(jobs, env, lambda: install(tmp_path, "9.0.0"), options)
    assert node.ends() == RUN_AGAIN
    assert f"this launcher has release {VERSION}; its workers would have 9.0.0" in node.text()
    assert node.text().count("step 1\n") == 2, "no worker has started again"


def test_a_job_restarts_after_the_same_release_was_installed_again(jobs, tmp_path):
    node = replace_in_step_4(jobs, install(tmp_path), lambda: install(tmp_path), "--rescue")
    assert node.ends() == 0
    assert "resuming from the snapshot of step 3" in node.text()


@pytest.mark.parametrize("version", ["9.0.0", VERSION])
def test_a_start_is_refused_if_the_python_of_the_workers_has_another_release(jobs, tmp_path, version):
    path = install(tmp_path / "with space", version)["PYTHONPATH"]
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH="{path}" exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    (tmp_path / "train.py").write_text("print('trained')")
    words = ("--standalone", "--start-method=exec", str(tmp_path / "train.py"))
    node = jobs.start("a", *LAUNCHER, *words, env={"PYTHON_EXEC": str(python)}, directory=ROOT)
    if version == VERSION:
        assert (node.ends(), "trained" in node.text()) == (0, True)
    else:
        assert node.ends() == USAGE
        assert f"{python} has rendezvousd 9.0.0, and needs the {VERSION} of rdzvrun: " in node.text()


def test_each_hook_names_a_function():
    """The source is read, because the adapters need their frameworks."""
    of_options = (*worker_env.STEP_HOOKS, *worker_env.COUNT_HOOKS, *worker_env.END_HOOKS, *worker_env.DRAIN_HOOKS)
    of_options += (*worker_env.SAVE_HOOKS, *worker_env.GUARD_HOOKS, *worker_env.TRAINING_HOOKS)
    targets = {hook.partition("=")[2] for hook in (*of_options, *RESCUE_HOOKS, *REHEARSAL_HOOKS) if "=rdzv." in hook}
    assert len(targets) > 20
    for module, _, function in (target.partition(":") for target in targets):
        assert f"\ndef {function}(" in (ROOT / "client" / f"{module.replace('.', '/')}.py").read_text()


@pytest.mark.parametrize("place", ["start", "json:dumps", "step"])
@pytest.mark.parametrize("target", ["rdzv.missing:hook", "rdzv.page.counting:missing"])
def test_a_missing_hook_fails_the_worker(tmp_path, place, target):
    (tmp_path / "torch/optim").mkdir(parents=True)
    (tmp_path / "torch/optim/optimizer.py").write_text(
        "import torch\nhooks = []\nregister_optimizer_step_post_hook = hooks.append"
    )
    (tmp_path / "torch/__init__.py").touch()
    (tmp_path / "train.py").write_text(
        "import json\nfrom torch.optim import optimizer\njson.dumps([hook(None) for hook in optimizer.hooks])"
    )
    command = [sys.executable, "-u", hooks.__file__, f"{place}={target}", sys.executable, "-u", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "missing'" in done.stderr.splitlines()[-1]


@pytest.mark.parametrize("has_own_module", [False, True])
def test_a_hook_fails_no_script_that_lacks_our_package_or_hides_it(tmp_path, has_own_module):
    """The first is the isolated tool, which lends the package."""
    if has_own_module:
        (tmp_path / "rdzv.py").write_text("raise SystemExit(5)")
    (tmp_path / "train.py").write_text("import json, sys\nprint(json.dumps(7), 'rdzv.compat' in sys.modules)")
    hook = "json:dumps=rdzv.compat.precompiled_header:unless_cached"
    command = [sys.executable, "-S", "-u", hooks.__file__, hook, sys.executable, "-u", "train.py"]
    assert subprocess.check_output(command, cwd=tmp_path, env={}, text=True) == f"7 {not has_own_module}\n"
