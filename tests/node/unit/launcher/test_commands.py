"""Each form of a program meets each option of the table, and gets exactly its arguments."""

import functools
import re
import sys

import pytest

from rdzv.bare.script import ScriptCommand
from rdzv.node.cli import arguments, numa
from rdzv.node.cli.option_table import ARGUMENTS as OPTIONS
from rdzv.node.cli.options import UsageError, parse
from rdzv.node.launcher.worker_env import can_rescue, worker_argv, worker_hooks, zygote_plan
from rdzv.node.wrap.settings import settings_of
from rdzv.node.wrap.translation import ForeignLaunch, translate
from tests.support.programs import ARGUMENTS, FORMS, write_programs

# These choose the form, run no program, or cannot be wrapped.
LEFT_OUT = {"module", "no_python", "run_path", "wrap", "self_test", "print_completion", "service", "ready_command"}
# An option gets each word of its placeholder in the help, and "2" for a word in capitals. These need other values.
VALUES = {
    "nnodes": ["1:2"],
    "needs": ["gen"],
    "nproc_per_node": ["2", "cpu"],
    "rdzv_endpoint": ["localhost"],
    "rdzv_backend": ["c10d"],
    "rdzv_conf": ["join_timeout=7"],
    "start_method": ["zygote", "exec", "spawn", "fork", "forkserver"],
    "chaos": ["kill-worker=30s"],
    "numa_binding": ["node"],  # some others ask torch for GPUs
    "logs_specs": ["default"],
    **{name: ["127.0.0.1"] for name in ("master_addr", "local_addr")},
    **{name: ["SIGUSR1"] for name in ("signals_to_handle", "drain_signals")},
    **{name: ["json"] for name in ("learn_packages", "preload", "preload_later")},
}
SEVERAL_NODES = ["--rdzv-endpoint=localhost", "--rdzv-id=job"]
NEEDS = {
    **{name: ["--rescue"] for name in OPTIONS if name.startswith("rescue_")},
    **{name: [*SEVERAL_NODES, "--nnodes=4"] for name in ("node_rank", "node_multiple", "segment_size")},
    **{name: ["--rescue", "--rescue-from=2"] for name in ("rescue_export", "rescue_settings")},
    "nnodes": SEVERAL_NODES,
    "needs": SEVERAL_NODES,
    "host_daemon": SEVERAL_NODES,
    "rdzv_endpoint": ["--rdzv-id=job"],
    "rehearse_after": ["--rehearse"],
    "checkpoint_dir": ["--resume-args=--resume"],
    "resume_args": ["--checkpoint-dir=out"],
    "late_seats": ["--recovery=inprocess"],
}


@pytest.fixture(autouse=True)
def _programs(tmp_path, monkeypatch):
    write_programs(tmp_path)
    (tmp_path / "2.json").write_text('{"version": 2, "identity": {}}')  # for --rescue-from
    (tmp_path / "slurm").mkdir()
    (tmp_path / "slurm/scontrol").touch(0o755)  # for --drain-notices=slurm
    monkeypatch.setenv("PATH", str(tmp_path / "slurm"), prepend=":")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(numa, "NODES", "/no/such/file")
    monkeypatch.setattr(arguments, "parser", functools.cache(arguments.parser))  # most of the time of a case


def settings():
    """Yield each option with each of its values."""
    for name, option in OPTIONS.items():
        if name not in LEFT_OUT:
            words = (option.value or "1").split("|")
            for value in VALUES.get(name) or ["2" if re.match("[A-Z]", word) else word for word in words]:
                yield option, value


def spelled(option, value):
    return [*NEEDS.get(option.dest, ()), f"--{option.name}={value}" if option.value else f"--{option.name}"]


def on_the_line(form, option, value):
    return parse([*spelled(option, value), *form.words], form.variables)


def in_variables(form, option, value):
    variables = {OPTIONS[flag].environment: "1" for flag in form.flags} | {option.environment: value}
    words = NEEDS.get(option.dest, ()) if option.variable else spelled(option, value)
    return parse([*words, form.command[-1], *ARGUMENTS], form.variables | variables)


def wrapped(form, option, value):
    ours = settings_of(arguments.read([*spelled(option, value), "--wrap", "./program"], {}), {})
    request = ForeignLaunch(
        launcher="torch",
        values=dict.fromkeys(form.flags, True),
        defaults=dict.fromkeys(form.flags, False),
        python=sys.executable,
        script=form.command[-1],
        args=ARGUMENTS,
    )
    return parse(translate(request, ours.options).argv, form.variables)


def must_be_refused(form, option):
    needs_source = {"--rescue", "--rehearse", "--late-seats", "--collective-timeout="}
    return not form.is_source and not needs_source.isdisjoint(spelled(option, ""))


@pytest.mark.parametrize("give", [on_the_line, in_variables, wrapped])
@pytest.mark.parametrize("form", FORMS, ids=lambda form: form.name)
def test_no_option_changes_the_command(form, give):
    for option, value in settings():
        if must_be_refused(form, option):
            with pytest.raises(UsageError, match=r"\A.* needs a script or a module of Python source.*\Z"):
                give(form, option, value)
            continue
        options = give(form, option, value)
        argv = worker_argv(options, form.variables, 0)
        assert argv == (*form.command, *ARGUMENTS), option.name
        # With one of these, `ScriptCommand` runs the program in the place of the kernel.
        if any(find(options, form.variables) for find in (worker_hooks, can_rescue, zygote_plan)):
            assert form.is_source, option.name
            assert ScriptCommand(list(argv)).args == list(ARGUMENTS), option.name


@pytest.mark.parametrize(("interpreter", "has_hooks"), [("./python", True), ("./program", False)])
def test_a_drain_adds_its_hook_only_if_python_exec_is_a_python(interpreter, has_hooks):
    variables = {"PYTHON_EXEC": interpreter}
    options = parse(["--drain-grace=2", "--start-method=exec", "app"], variables)
    assert bool(worker_hooks(options, variables)) == has_hooks
