"""--wrap with real processes. test_wrap_tools.py has the real tools."""

from __future__ import annotations

import json
import os
import pty
import shlex
import signal
import subprocess
import sys
import venv
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from rdzv.bare.wrapped import variables
from rdzv.node.cli.arguments import read
from rdzv.node.wrap import wrapper
from rdzv.node.wrap.settings import settings_of
from tests.support.e2e.harness import RDZVRUN, STAND_IN, TOGETHER, JobHarness, LauncherProcess, until
from tests.support.e2e.wrapped_commands import PARENT, PYTHON, TORCHRUN, TRAIN
from tests.support.paths import ROOT, python_path
from tests.support.ports import free_port
from tests.support.slow import slow

E2E = ROOT / "tests/support/e2e"
LAUNCH = f"{PYTHON} -m deepspeed.launcher.launch"
SHOWS = """
import json, os, sys
site = getattr(sys.modules.get("sitecustomize"), "NAME", None)
traces = [it for it in (*os.environ.items(), *sys.modules, *sys.path) if "wrapped" in str(it) or "_WRAP" in str(it)]
print("shows", json.dumps({"args": sys.argv[1:], "site": site, "traces": traces, "python": sys.executable}))
"""
SAVES = """
import os, signal, sys, time
def save(*_):
    time.sleep(0.5)  # a second signal to the launcher would kill this worker in the meantime
    print("saved", flush=True)
    os._exit(0)
signal.signal(signal.SIGTERM, save)
signal.signal(signal.SIGINT, save)
print("trains", flush=True)
time.sleep(600)
"""


def environment(*first: Path) -> dict[str, str]:
    folders = (*first, E2E / "no_deepspeed", E2E / "no_torch")
    return {"PYTHONPATH": python_path(os.pathsep.join(map(str, folders))), "PET_START_METHOD": "exec"}


def wrap(jobs: JobHarness, script: str, *options: str, env: dict[str, str] | None = None) -> LauncherProcess:
    (jobs.directory / "shows.py").write_text(SHOWS)
    (jobs.directory / "saves.py").write_text(SAVES)
    command = (str(RDZVRUN), *options, "--wrap", "sh", "-c", script)
    return jobs.start("a", *command, env=environment() if env is None else env, directory=jobs.directory)


def shown(node: LauncherProcess) -> list[dict]:
    return [json.loads(line.partition("shows ")[2]) for line in node.text().splitlines() if "shows {" in line]


def printed(node: LauncherProcess, text: str) -> None:
    until(lambda: text in node.text(), f"it prints {text}", lambda: node.process.poll() is not None)


@pytest.mark.smoke
def test_a_script_launches_twice_with_our_options_and_its_workers_see_nothing_of_it(jobs: JobHarness) -> None:
    (site := jobs.directory / "site").mkdir()
    (site / "sitecustomize.py").write_text("NAME = 'own'")
    ours = (f"--rdzv-endpoint={jobs.daemon().endpoint}", "--rdzv-id=job", "--log-dir=logs", "--tee=3")
    script = f"{PYTHON} shows.py; cd site; for _ in 1 2; do {LAUNCH} ../shows.py 'a  b' '$local_rank'; done; exit 5"
    node = wrap(jobs, script, *ours, env=environment(site))
    assert node.ends() == 5
    command, *workers = shown(node)
    assert command["site"] == "own"
    assert {Path(it.pop("python")).parent for it in workers} == {Path(sys.executable).parent}  # it has several names
    assert workers == 2 * [{"args": ["a  b", "$local_rank"], "site": "own", "traces": []}]
    assert (jobs.directory / "logs").is_dir()
    assert "warning" not in node.text()


def test_the_exit_code_reaches_the_shell_through_a_parent_that_changes_it(jobs: JobHarness) -> None:
    jobs.order("rank-0", "exit 93")
    assert wrap(jobs, f"{PARENT} {LAUNCH} {TRAIN}; true").ends() == 93


@pytest.mark.parametrize("to", ["wrapper", slow("group"), slow("all")])
def test_a_signal_reaches_the_launcher_once_and_ends_the_script(jobs: JobHarness, to: str) -> None:
    node = wrap(jobs, f"{PARENT} {LAUNCH} saves.py; echo continues")
    printed(node, "trains")
    if to == "all":
        for process in jobs.alive():
            process.terminate()
    else:
        (os.kill if to == "wrapper" else os.killpg)(node.process.pid, signal.SIGTERM)
    assert node.ends() == 143
    assert "saved" in node.text()
    assert "\ncontinues" not in node.text()


def test_ctrl_c_leaves_the_workers_their_grace(jobs: JobHarness) -> None:
    (jobs.directory / "saves.py").write_text(SAVES)
    ours, theirs = pty.openpty()
    terminal = shlex.quote(os.ttyname(theirs))  # the first one that a new session opens becomes its own
    line = f"exec {shlex.quote(str(RDZVRUN))} --wrap {PARENT} {LAUNCH} saves.py <{terminal}"
    try:
        node = jobs.start("a", "sh", "-c", line, env=environment(), directory=jobs.directory)
        printed(node, "trains")
        os.write(ours, b"\x03")
        assert node.ends() == 130
        assert "saved" in node.text()
    finally:
        os.close(ours)
        os.close(theirs)


@pytest.mark.parametrize("name", ["SIGUSR1", slow("SIGTERM")])
def test_a_signal_to_all_processes_drains_the_node(jobs: JobHarness, name: str) -> None:
    node = wrap(jobs, f"{PARENT} {LAUNCH} {TRAIN}; echo continues", f"--drain-signals={name}", "--drain-grace=1")
    jobs.world(1)
    os.killpg(node.process.pid, signal.Signals[name])
    assert node.ends() == 93
    assert "\ncontinues" not in node.text()


def test_a_signal_for_the_workers_ends_nothing(jobs: JobHarness) -> None:
    jobs.order("rank-0", f"ignore {signal.SIGUSR1.value}")
    node = wrap(jobs, f"{PARENT} {LAUNCH} {TRAIN}; echo continues", "--signals-to-handle=SIGUSR1")
    jobs.world(1)
    node.send(signal.SIGUSR1)
    node.prints("passed on to 1 worker")
    jobs.order("finish")
    assert node.ends() == 0
    assert "\ncontinues" in node.text()


def test_a_script_gets_the_signal_that_it_traps(jobs: JobHarness) -> None:
    node = wrap(jobs, f"trap 'echo; echo requeues' USR1; {LAUNCH} {TRAIN} & wait; wait")
    jobs.world(1)
    node.send(signal.SIGUSR1)
    printed(node, "\nrequeues")
    jobs.order("finish")
    assert node.ends() == 0


def test_a_signal_before_the_launch_ends_the_whole_command(jobs: JobHarness) -> None:
    node = wrap(jobs, f"{PARENT} sh -c 'echo prepares; sleep 600'; {LAUNCH} {TRAIN}")
    printed(node, "prepares")
    node.send(signal.SIGTERM)
    assert node.ends() == 143
    until(lambda: not jobs.alive(), "no process is left")


def test_a_killed_wrapper_takes_its_workers_with_it_and_no_launch_follows(jobs: JobHarness) -> None:
    node = wrap(jobs, f"({LAUNCH} {TRAIN}; {LAUNCH} {TRAIN}; true); true")
    jobs.world(1)
    node.kill()
    until(lambda: not jobs.alive(), "no process is left")
    assert "of this command has ended" in node.text()
    assert len(jobs.progress(event="start")) == 1


def test_on_another_host_of_deepspeed_a_launcher_runs_without_the_wrapper(jobs: JobHarness) -> None:
    settings = replace(settings_of(read(["--node-name=b", "--wrap", "true"], {}), os.environ), host="another")
    node = jobs.start("b", *shlex.split(LAUNCH), *STAND_IN, env=variables.added(environment(), asdict(settings)))
    jobs.world(1)
    node.send(signal.SIGTERM)  # DeepSpeed signals only the process that it has started
    assert node.ends() == 143
    assert "--node-name=b" in node.text()


def test_two_launches_at_once_do_not_become_one_job(jobs: JobHarness) -> None:
    after = "until [ -s progress.jsonl ]; do sleep 0.05; done"
    script = f"{LAUNCH} {TRAIN} & {after}; {LAUNCH} shows.py; touch orders/finish; wait"
    node = wrap(jobs, script, f"--rdzv-endpoint={jobs.daemon().endpoint}", "--rdzv-id=job")
    assert node.ends() == 2
    assert "two launchers at once" in node.text()


@pytest.mark.parametrize("script", ["exit 3", f"PYTHONPATH={E2E}/no_deepspeed {LAUNCH} x; exit 3"], ids=["", "lost"])
def test_a_command_without_a_launcher_gets_a_warning(jobs: JobHarness, script: str) -> None:
    node = wrap(jobs, script, "--rescue")
    assert node.ends() == 3
    assert f"rdzvrun: warning: {wrapper.NEVER}" in node.text()


def test_a_launch_in_the_background_needs_no_wait(jobs: JobHarness) -> None:
    jobs.order("rank-0", "exit 7")
    node = wrap(jobs, f"(sleep 0.2; {LAUNCH} shows.py; {LAUNCH} {TRAIN}) &")
    assert node.ends() == 7
    assert len(shown(node)) == 1
    assert not jobs.alive()


@pytest.mark.slow
@pytest.mark.parametrize("when", ["waits", "trains"])
def test_a_signal_ends_what_the_command_has_left_in_the_background(jobs: JobHarness, when: str) -> None:
    node = wrap(jobs, f"(sleep {600 * (when == 'waits')}; {LAUNCH} saves.py; sleep 600) &")
    printed(node, "waiting up to 60 s for a launch by sh" if when == "waits" else "trains")
    node.send(signal.SIGTERM)
    assert node.ends() == 143
    assert not jobs.alive()


@pytest.mark.slow
def test_a_helper_in_the_background_is_named_and_not_waited_for(jobs: JobHarness) -> None:
    node = wrap(jobs, f"(until [ -e end ]; do sleep 0.1; done) & {LAUNCH} shows.py")
    assert node.ends() == 0
    assert "the command has left sh (pid" in node.text()
    assert "waiting up to" not in node.text()
    (jobs.directory / "end").touch()
    until(lambda: not jobs.alive(), "the helper ends")


@pytest.mark.slow
@pytest.mark.parametrize("end", ["", "&"])
def test_an_overwritten_pythonpath_is_named_at_once_also_after_a_first_launch(jobs: JobHarness, end: str) -> None:
    line = f"{TORCHRUN} --standalone saves.py"
    node = wrap(jobs, f"{TORCHRUN} --standalone shows.py; export PYTHONPATH=src; {line} {end}", env={})
    printed(node, wrapper.LOST_PATH)
    printed(node, "trains")
    node.send(signal.SIGTERM)
    node.ends()
    until(lambda: not jobs.alive(), "no process is left")


def test_the_warning_does_not_wait_for_the_end_of_the_command(jobs: JobHarness) -> None:
    code = "import rdzv.run, rdzv.node.wrap.wrapper as it; it.PATIENCE_S = 0; exit(rdzv.run.main())"
    printed(jobs.start("a", sys.executable, "-c", code, "--wrap", "sleep", "600"), wrapper.NOT_YET)


def test_workers_run_in_the_commands_python_also_if_it_lacks_our_package(jobs: JobHarness) -> None:
    venv.create(other := jobs.directory / "other", symlinks=True)
    env = environment() | {"PYTHONPATH": f"{E2E}/no_deepspeed:{E2E}/no_torch"}
    node = wrap(jobs, "other/bin/python -m deepspeed.launcher.launch shows.py", "--rescue", env=env)
    assert node.ends() == 0
    assert shown(node)[0]["python"] == f"{other}/bin/python"
    assert node.printed("--rescue has no effect without rendezvousd .*other/bin/python")


IN_PROCESS = """
import sys
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.launch import main as launch
from torch.distributed.run import main

launch(["--nproc_per_node=2", "shows.py", "x"])
try:
    main(["--no-python", "sh", "-c", "exit 4"])
except ChildFailedError as error:
    print("caught", error.get_first_failure()[1].exitcode, flush=True)
main(["--max-restarts=9", "--no-python", "sh", "-c", "exit $((6 + TORCHELASTIC_MAX_RESTARTS))"])
print("continues")
"""


@pytest.mark.slow
def test_code_after_a_launch_in_the_process_runs_as_under_torch(jobs: JobHarness) -> None:
    (jobs.directory / "launches.py").write_text(IN_PROCESS)
    node = wrap(jobs, f"{PYTHON} launches.py; echo exits with $?", "--max-restarts=0", env={})
    assert node.ends() == 6
    assert sorted(it["args"] for it in shown(node)) == [["--local-rank=0", "x"], ["--local-rank=1", "x"]]
    assert "caught 4" in node.text()
    assert node.text().endswith("exits with 6\n")
    assert "continues" not in node.text()
    assert "Traceback" not in node.text()


@pytest.mark.slow
@pytest.mark.parametrize(
    "launcher",
    [TORCHRUN, f"{PYTHON} -m torch.distributed.run", f"{PYTHON} -m torch.distributed.launch --use-env"],
    ids=["torchrun", "run", "launch"],
)
def test_a_shell_script_on_two_nodes_recovers_from_a_killed_worker(jobs: JobHarness, launcher: str) -> None:
    script, port = jobs.directory / "run.sh", free_port()
    line = f"{launcher} --nnodes 2 --node_rank $1 --master_addr 127.0.0.1 --master_port {port} {shlex.join(TOGETHER)}"
    script.write_text(f"#!/bin/sh\nset -e\n{line}\necho first is done\n{line}\n")
    script.chmod(0o755)
    nodes = [
        jobs.run(name, "--max-restarts=1", f"--node-name={name}", "--wrap", str(script), rank)
        for name, rank in (("a", "1"), ("b", "0"))
    ]
    first = jobs.world(2)
    jobs.order("rank-1", "signal 9")
    assert first.nodes == jobs.world(2, after=first).nodes == ("b", "a")
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0, 0]
    assert len(jobs.progress(event="end")) == 4


def test_bad_input_starts_nothing(tmp_path: Path) -> None:
    (script := tmp_path / "run.sh").write_text("touch ran")
    script.chmod(0o755)
    done = subprocess.run([RDZVRUN, "--wrap", script], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, "check its #! line" in done.stderr) == (2, True)
