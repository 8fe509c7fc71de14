"""Limits that the launcher inherits, and endpoints that cannot work. /proc and /sys are imitated."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from rdzv.bare import stale_keys
from rdzv.node.agent.facts import Signalled, WorkerEnded
from rdzv.node.agent.orders import LogLine
from rdzv.node.cli import confines
from rdzv.node.cli.options import UsageError, parse
from rdzv.node.hosting.host_plan import host_hint
from rdzv.node.hosting.loopback import at_first_host, hosts_alone
from tests.node.unit.agent.agent_node import AgentSim
from tests.support.examples import fits

pytestmark = pytest.mark.smoke

STEP = {"SLURM_STEP_NUM_NODES": "3", "SLURM_STEP_NUM_TASKS": "3", "SLURM_STEP_NODELIST": "gpu[07,09],a"}


def root_with(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


@pytest.mark.parametrize(
    ("cgroup", "files", "affinity", "cpus", "word"),
    [
        ("0::/a/b", {"a/cpu.max": "150000 100000", "a/b/cpu.max": "max 100000"}, 64, 2, "quota"),
        ("0::/of/the/host", {"cpu.max": "300000 100000"}, 64, 3, "quota"),
        ("1:cpu,cpuacct:/", {"cpu/cpu.cfs_quota_us": "50000", "cpu/cpu.cfs_period_us": "100000"}, 64, 1, "quota"),
        ("1:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 1, 1, "affinity"),
        ("nonsense", {"cpu.max": "0 0"}, 64, 64, ""),
    ],
)
def test_fewer_cpus_than_workers(tmp_path, monkeypatch, cgroup, files, affinity, cpus, word) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(affinity))
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    root = root_with(tmp_path, {"proc/self/cgroup": cgroup, **{f"sys/fs/cgroup/{k}": v for k, v in files.items()}})
    assert confines.cpu_count(root) == cpus
    lines = [it for it in confines.warnings(128, root) if "CPU" in it]
    assert [word in it for it in lines] == [True] * bool(word)
    assert not [it for it in confines.warnings(cpus, root) if "CPU" in it]
    fits("warning: " + "".join(lines))


@pytest.mark.parametrize(
    ("first", "caught", "warns"), [("/bin/sh", "10002", True), ("bash", "14002", False), ("/sbin/tini", "0", False)]
)
def test_a_shell_as_process_1(tmp_path, monkeypatch, first, caught, warns) -> None:
    monkeypatch.setattr(os, "getppid", lambda: 7)
    files = {"7/cmdline": "bash\0run.sh", "7/status": "PPid:\t1", "1/cmdline": first, "1/status": f"SigCgt:\t{caught}"}
    root_with(tmp_path / "proc", files)
    line = confines.swallowed_sigterm(tmp_path)
    assert bool(line) == warns
    fits(f"warning: {line}")


@pytest.mark.parametrize(("after_s", "signals", "is_named"), [(30, 1, True), (3, 1, False), (30, 2, False)])
def test_a_worker_that_is_killed_at_the_shutdown_timeout_is_named(after_s, signals, is_named) -> None:
    sim = AgentSim().running()
    for _ in range(signals):
        sim.receive(Signalled(signal=15))
    sim.now += after_s
    orders = sim.receive(WorkerEnded(round_uid="r1", local_rank=1, exit_code=0, signal=9, at=sim.now))
    assert any(isinstance(it, LogLine) and "--shutdown-timeout" in it.text for it in orders) == is_named


def test_a_second_group_in_the_same_store_gets_one_warning(monkeypatch, capsys) -> None:
    for name, value in {"TORCHELASTIC_USE_AGENT_STORE": "True", "LOCAL_RANK": "0", "WORLD_SIZE": "2"}.items():
        monkeypatch.setenv(name, value)
    c10d = SimpleNamespace(rendezvous=lambda *args: args)
    stale_keys.watch(c10d)
    warned = []
    for url, size in (("env://", 1), ("file:///a", 2), ("file:///a", 2), *[("env://", -1)] * 3):
        assert c10d.rendezvous(url, 0, size) == (url, 0, size)
        warned.append("stale keys" in capsys.readouterr().err)
    assert warned == [False, False, False, False, True, False]


@pytest.mark.parametrize(
    ("option", "endpoint"),
    [
        ("--rdzv-endpoint=fe80::1%eth0 10.9.0.1:29500", "10.9.0.1:29500"),
        ("--rdzv-endpoint=127.0.1.1 10.9.0.1 fd00::1 :29500", "10.9.0.1:29500"),
        ("--rdzv-endpoint=fd00::1 fe80::1%eth0:29500", "[fd00::1]:29500"),
        ("--master-addr=10.9.0.1 fd00::1:2", "10.9.0.1:29400"),
    ],
)
def test_the_only_usable_one_of_several_addresses_is_taken(option, endpoint) -> None:
    options = parse(["--nnodes=2", option, __file__], {})
    assert [str(it) for it in options.endpoints] == [endpoint]
    assert f"using {endpoint.removesuffix(':29400')}" in options.notes[0]


@pytest.mark.parametrize("words", [["10.0.0.1 172.17.0.1:29500"], ["fe80::1%eth0", "10.0.0.1:29500"]])
def test_several_addresses_with_a_doubt_are_refused(words) -> None:
    with pytest.raises(UsageError, match="addresses: give one address"):
        parse(["--nnodes=2", "--rdzv-endpoint", *words, __file__], {})


@pytest.mark.parametrize(
    ("host", "more", "meets_at"),
    [
        ("127.0.1.1", {"SLURM_NODEID": "1"}, "gpu07"),
        ("127.0.1.1", {"SLURM_NODEID": "0"}, "127.0.1.1"),
        ("127.0.1.1", {"SLURM_NODEID": "1", "SLURM_STEP_NUM_TASKS": "6"}, "127.0.1.1"),
        ("localhost", {"SLURM_NODEID": "1"}, "localhost"),
    ],
)
def test_a_loopback_endpoint_in_a_step_of_several_hosts(host, more, meets_at) -> None:
    environ = {**STEP, **more}
    options = at_first_host(parse(["--nnodes=3", f"--rdzv-endpoint={host}", __file__], environ), environ)
    assert options.endpoints[0].host == meets_at
    line = hosts_alone(options, environ, is_late=True)
    assert bool(line) == (meets_at == host)
    assert hosts_alone(options, environ, is_late=False) == line * (more["SLURM_NODEID"] != "0")
    assert not hosts_alone(options, {}, is_late=True)
    fits(f"warning: {line}")


@pytest.mark.parametrize("rank", [0, 1])
def test_a_later_node_that_names_itself_as_the_master_gets_its_cure(rank) -> None:
    options = parse(["--nnodes=2", f"--node-rank={rank}", "--master-addr=10.0.0.2", __file__], {})
    assert ("the address of node 0" in hosts_alone(options, {}, is_late=True)) is bool(rank)


def test_a_node_without_a_daemon_gets_each_cure() -> None:
    hint = host_hint(parse(["--nnodes=2", "--rdzv-endpoint=203.0.113.5", __file__], {}))
    assert all(it in hint for it in ("--secure", "--local-addr", "--host-daemon=always"))
    assert "`rendezvousd --secure`" in hint.splitlines()[1]
    fits(f"  {hint}")


@pytest.mark.parametrize(("limit", "is_named"), [("24", True), ("4096", False), ("max", False)])
def test_a_low_limit_on_threads_is_named(tmp_path, limit, is_named) -> None:
    files = {"proc/self/cgroup": "0::/\n", "sys/fs/cgroup/pids.max": limit, "sys/fs/cgroup/pids.current": "2"}
    lines = confines.warnings(2, root_with(tmp_path, files))
    assert any(f"pids.max is {limit}" in line for line in lines) == is_named
