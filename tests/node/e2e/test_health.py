"""Real launchers check their hosts. NVML is a stand-in."""

import ctypes
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.chaos import sandbox
from tests.cuda.host import NO_COMPILER, Host, NvmlError
from tests.support.e2e.harness import STAND_IN
from tests.support.paths import python_path
from tests.support.ports import free_port
from tests.support.slow import slow
from tests.support.wire.http_client import get

pytestmark = pytest.mark.torch(False)
needs_nvml = pytest.mark.system(NO_COMPILER)


def ctl(jobs, *arguments):
    command = [Path(sys.executable).with_name("rdzvctl"), *arguments, f"--endpoint={jobs.daemons[-1].endpoint}"]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def states(jobs):
    return {node.node_name: node.state for node in jobs.job().nodes}


@needs_nvml
def test_a_spare_takes_over_from_a_broken_gpu_without_a_restart(jobs):
    port = free_port()
    jobs.daemon(f"--http=127.0.0.1:{port}")
    host = Host(jobs.directory, "b")
    a, b = jobs.launch("a", "2", options=["--node-rank=0"]), jobs.launch("b", "2", env=host.env)
    first = jobs.world(2)
    jobs.launch("c", "2").prints("spare")
    host.xid(0, 79)
    host.set(0, error=NvmlError.GPU_IS_LOST)
    jobs.order("rank-1", "signal 6")
    second = jobs.world(2, after=first)
    assert (second.nodes, second.restart) == (("a", "c"), 0)
    name = f"GPU 0 ({host.uuid(0)[:12]})"
    assert jobs.job().break_cause.text == (
        f"node b has a hardware fault: {name} reported Xid 79, fell off the bus; {name} is lost; "
        "rank 1 on b was killed by SIGABRT"
    )
    a.prints("hardware fault")
    b.prints("health check failed: GPU 0 .* is lost")
    why = f"{name} is lost; {name} reported Xid 79"
    assert why in next(line for line in ctl(jobs, "nodes", "job").splitlines() if "unfit" in line)
    assert why in json.loads(get(port, "/api/job?id=job")[1])["health"]["b"]["unfit"]
    assert 'rendezvousd_nodes_with_xid{xid="79"} 1.0' in get(port, "/metrics")[1]
    jobs.until(lambda: not jobs.alive("b", "probe.py"), "the GPU is released for a reset")


@needs_nvml
@pytest.mark.slow
def test_an_unfit_node_returns_and_tools_show_why_it_was_out(jobs):
    port = free_port()
    jobs.daemon(f"--http=127.0.0.1:{port}")
    host = Host(jobs.directory)
    host.set(0, recovery_action=1)
    node = jobs.launch("a", env=host.env)
    node.prints("a is unfit: GPU 0 .* needs a reset")
    assert "needs a reset" in ctl(jobs, "why", "job")
    assert "needs a reset" in ctl(jobs, "why", "a")
    assert "needs a reset" in json.loads(ctl(jobs, "nodes", "job", "-o", "json"))[0]["unfit"]
    assert "needs a reset" in json.loads(get(port, "/api/job?id=job")[1])["health"]["a"]["unfit"]
    metrics = get(port, "/metrics")[1]
    assert 'rendezvousd_nodes{state="unfit"} 1.0' in metrics
    assert 'rendezvousd_failed_health_checks{check="gpu"} 1.0' in metrics
    host.set(0, recovery_action=0)
    jobs.world(1)


@needs_nvml
@pytest.mark.slow
def test_a_query_that_hangs_stops_neither_heartbeats_nor_the_next_round(jobs):
    jobs.daemon()
    host = Host(jobs.directory)
    node = jobs.launch("a", restarts=1, env=host.env, conf={"heartbeat": "0.25", "lease": "1.5"})
    first = jobs.world(1)
    host.set(0, hangs=1)
    jobs.order("rank-0", "exit 1")
    assert jobs.world(1, after=first).restart == 1
    assert node.printed("the GPUs are not checked: NVML does not answer")
    assert "lost" not in jobs.daemons[0].text()


@needs_nvml
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["warn", "off"])
def test_the_checks_can_be_weakened(jobs, mode):
    jobs.daemon()
    host = Host(jobs.directory)
    host.set(0, recovery_action=1)
    node = jobs.launch("a", env=host.env, options=[f"--health-checks={mode}"])
    jobs.world(1)
    assert bool(node.printed("warning: GPU 0 .* needs a reset")) == (mode == "warn")


def test_the_sites_own_check_keeps_a_node_out(jobs):
    jobs.daemon()
    checks = {"a": "true", "b": "echo checking; echo 'disk <b>full' >&2; exit 3", "c": "sleep 999 & wait"}
    for name, command in checks.items():
        limit = "--health-timeout=0.5" if name == "c" else "--health-timeout=60"
        jobs.launch(name, "1:3", options=[f"--health-command={command}", limit])
    assert jobs.world(1).nodes == ("a",)
    jobs.until(lambda: states(jobs) == {"a": "running", "b": "unfit", "c": "unfit"}, "b and c are unfit")
    assert {it.node_name: it.unfit for it in jobs.job().nodes} == {
        "a": "",
        "b": "--health-command exited with code 3: disk <b>full",
        "c": "--health-command takes longer than 0.5 s",
    }


@needs_nvml
@pytest.mark.slow
def test_memory_that_stays_in_use_is_only_a_warning(jobs):
    jobs.daemon()
    host = Host(jobs.directory)
    host.set(0, used_mib=9000)  # a desktop
    node = jobs.launch("a", restarts=1, env=host.env)
    first = jobs.world(1)
    host.set(0, used_mib=79000)
    jobs.order("rank-0", "exit 1")
    assert jobs.world(1, after=first).restart == 1
    assert node.printed("warning: GPU 0 .* has 70000 MiB more in use")


@pytest.mark.system(sandbox.missing())
@pytest.mark.parametrize("arguments", [["--health-command=seq 100000", "--no-python", "true"], slow(["--self-test"])])
def test_the_checks_need_no_writable_folder(arguments, tmp_path, monkeypatch):
    # torch imports dill if it is installed, and that import needs a temporary folder.
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['dill'] = None")
    monkeypatch.setenv("PYTHONPATH", python_path(tmp_path))
    remount = "! mountpoint -q $it || mount -o remount,bind,ro $it || exit"
    shell = f'for it in / /tmp /var/tmp /dev/shm; do {remount}; done; cd /; exec "$@"'
    command = ["unshare", "--mount", "sh", "-c", shell, "sh", Path(sys.executable).with_name("rdzvrun")]
    subprocess.run([*command, "--rdzv-conf=join_timeout=20", "--nproc-per-node=2", *arguments], check=True)


@pytest.mark.slow
@pytest.mark.system(sandbox.missing())
def test_a_port_that_goes_down_stops_no_job_and_a_spare_is_preferred(jobs):
    jobs.daemon()
    state = jobs.directory / "class/infiniband/mlx5_0/ports/1/state"
    state.parent.mkdir(parents=True)
    state.write_text("4: ACTIVE\n")
    mounted = ["unshare", "--mount", "sh", "-c", f'mount --bind {jobs.directory}/class /sys/class && exec "$@"', "sh"]
    jobs.launch("a", "2", restarts=2, options=["--node-rank=0"])
    b = jobs.launch("b", "2", restarts=2, before=mounted)
    first = jobs.world(2)
    state.write_text("1: DOWN\n")
    jobs.order("rank-1", "exit 1")
    second = jobs.world(2, after=first)
    assert (second.nodes, jobs.job().break_cause.text) == (("a", "b"), "rank 1 on b exited with code 1")
    assert b.printed("warning: port mlx5_0:1 is down")
    jobs.launch("c", "2", restarts=2).prints("spare")
    jobs.order("rank-0", "exit 1")
    assert jobs.world(2, after=second).nodes == ("a", "c")


@pytest.mark.slow
def test_a_signal_ends_a_launcher_and_its_check(jobs):
    node = jobs.run("a", "--health-command=sleep 998; true", *STAND_IN)
    jobs.until(lambda: any(it.name() == "sleep" for it in jobs.alive()), "the command runs")
    node.send(signal.SIGTERM)
    assert node.ends() == 128 + signal.SIGTERM
    assert not jobs.alive()


PTRACE_CONT, PTRACE_DETACH, PTRACE_SEIZE, STOP_AT_EXIT, EXIT_EVENT, ALL_CHILDREN = 7, 17, 0x4206, 0x40, 6, 0x40000000


@pytest.mark.slow
def test_a_node_waits_for_a_killed_worker_that_does_not_end(jobs):
    """A tracer holds the worker in its exit with all its files open, as a GPU's driver can."""
    jobs.daemon()
    node = jobs.launch("a", nproc=2, restarts=1, options=["--shutdown-timeout=0"])
    first = jobs.world(2)
    ptrace, pid = ctypes.CDLL(None).ptrace, first.pids[0]
    if ptrace(PTRACE_SEIZE, pid, None, ctypes.c_void_p(STOP_AT_EXIT)):
        pytest.skip("this system forbids ptrace")
    try:
        jobs.order("rank-1", "exit 1")
        while (status := os.waitpid(pid, ALL_CHILDREN)[1]) >> 16 != EXIT_EVENT:
            ptrace(PTRACE_CONT, pid, None, ctypes.c_void_p(signal.Signals(os.WSTOPSIG(status))))
        node.prints("a is unfit: 1 killed process has not ended yet")
        assert jobs.job().watermark.round == 1
    finally:
        ptrace(PTRACE_DETACH, pid, None, None)
    assert jobs.world(2, after=first).restart == 1
