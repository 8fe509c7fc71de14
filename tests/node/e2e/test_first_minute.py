"""Jobs whose launchers meet, and whose workers could not: on hosts with their own networks."""

from __future__ import annotations

import subprocess

import pytest

from tests.chaos import sandbox
from tests.support.e2e.harness import ALL_AT_FIRST
from tests.support.e2e.named_hosts import named_hosts

pytestmark = pytest.mark.system(sandbox.missing())

TRAIN = """
import datetime, os, sys, time, torch, torch.distributed as dist
if os.environ["RANK"] == os.environ.get("LATE_RANK"):
    time.sleep(600)
dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=int(os.environ.get("LIMIT_S", 300))))
dist.all_reduce(torch.ones(200000))
print("trained with", dist.get_world_size(), os.environ.get("NCCL_SOCKET_IFNAME"), flush=True)
time.sleep(int(os.environ.get("STAY_S", 0)))
"""
ONLY_OUR_PORTS = (
    "nft 'table inet f { chain i { type filter hook input priority 0; policy drop; iif lo accept; "
    "ct state established,related accept; tcp dport {29400, 20000-20100} accept; }; }'"
)


@pytest.fixture
def hosts(tmp_path):
    (tmp_path / "train.py").write_text(TRAIN)
    with named_hosts(tmp_path, ("n0", "n1", "n2")) as found:
        yield found


def run(host, command):
    subprocess.run([*host.inside, "sh", "-ec", command], check=True)


def launch(jobs, host, nnodes="2", *options, **env):
    return jobs.launch(
        host.name, nnodes, endpoint="10.77.0.2", conf={**ALL_AT_FIRST, "master_port_range": "20000-20100"},
        worker=(str(jobs.directory / "train.py"),), options=(f"--node-rank={host.name[1]}", *options),
        before=host.inside, env=env,
    )  # fmt: skip


def add_network(host, address, name="eth1"):
    """Give the host a second interface, which leads nowhere."""
    run(host, f"ip link add {name} type veth peer name end; ip addr add {address}/24 dev {name}; ip link set end up")
    run(host, f"ip link set {name} up")


@pytest.mark.slow
def test_a_healthy_job_gets_no_warning_also_if_its_names_lead_to_another_network(jobs, hosts, tmp_path):
    for number, host in enumerate(hosts, 1):
        run(host, f"ip addr add 10.88.0.{number}/24 dev eth0 label eth0:1")
    (tmp_path / "hosts").write_text("".join(f"10.88.0.{it + 1} n{it}\n" for it in range(3)))
    for node in [launch(jobs, host, "3") for host in hosts]:
        assert (node.ends(), node.printed("warning")) == (0, None)


def test_workers_get_an_interface_that_works_if_the_name_leads_to_one_that_does_not(jobs, hosts, tmp_path):
    for number, host in enumerate(hosts[:2], 1):
        add_network(host, f"192.168.7.{number}")
    (tmp_path / "hosts").write_text("192.168.7.1 n0\n192.168.7.2 n1\n")
    for node in [launch(jobs, host) for host in hosts[:2]]:
        assert node.ends() == 0
        assert node.printed(r"workers get GLOO_SOCKET_IFNAME=eth0; another node does not reach 192.168.7.\d \(eth1\)")


@pytest.mark.slow
def test_nodes_with_gpus_check_the_default_interface_of_nccl_too(jobs, hosts, tmp_path):
    (tmp_path / "libnvidia-ml.so.1").touch()
    for number, host in enumerate(hosts[:2], 1):
        add_network(host, f"192.168.7.{number}", "ib0")
    for node in [launch(jobs, it, "2", "--health-checks=off", LD_LIBRARY_PATH=str(tmp_path)) for it in hosts[:2]]:
        assert (node.ends(), "trained with 2 =eth0" in node.text()) == (0, True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("interface", "line"),
    [
        ("ib0", r"node n1 has no interface with an address for GLOO_SOCKET_IFNAME=ib0; it has eth0 \(10.77.0.3\)"),
        ("lo", r"cannot connect to node n1 at 127.0.0.1 \(lo\).* works, so set GLOO_SOCKET_IFNAME=eth0 there"),
    ],
)
def test_a_missing_or_wrong_interface_is_named_on_all_nodes(jobs, hosts, interface, line):
    for node in [launch(jobs, hosts[0]), launch(jobs, hosts[1], GLOO_SOCKET_IFNAME=interface)]:
        node.prints(line)


@pytest.mark.slow
def test_a_node_that_joins_is_checked_and_sits_out_without_a_restart_until_its_link_works(jobs, hosts):
    for host in hosts:
        run(host, "ip link set eth0 gso_max_segs 1")
    # Large packets vanish after the network card, as at a switch with a smaller MTU.
    run(hosts[2], "nft 'table inet f { chain i { type filter hook input priority 0; meta length > 1400 drop; }; }'")
    env = {"LIMIT_S": "20", "STAY_S": "600"}
    first, _ = (
        launch(jobs, host, "2:3", "--rdzv-conf=last_call_timeout=1,growth_delay=1", **env) for host in hosts[:2]
    )
    jobs.until(lambda: "trained with 2" in first.text(), "two nodes train")
    launch(jobs, hosts[2], "2:3", "--rdzv-conf=last_call_timeout=1,growth_delay=1", **env)
    first.prints("the network loses large packets between .*n2.*MTU")
    first.prints("round 2 is over: .*n2.* on the network path of gloo")
    jobs.until(lambda: first.text().count("trained with 2") == 2, "two nodes train again")
    run(hosts[2], "nft flush ruleset")
    jobs.until(lambda: "trained with 3" in first.text(), "all nodes train")


@pytest.mark.slow
def test_a_firewall_is_named_and_its_cure_works(jobs, hosts):
    for host in hosts[:2]:
        run(host, ONLY_OUR_PORTS)
    nodes = [launch(jobs, host) for host in hosts[:2]]
    nodes[0].prints("cannot connect to node n.* let the firewall admit all TCP ports")
    for host in hosts[:2]:
        run(host, "nft flush ruleset")
    assert [it.ends() for it in nodes] == [0, 0]


@pytest.mark.slow
def test_workers_that_wait_in_init_process_group_are_named_without_an_option_for_steps(jobs, hosts):
    first, _ = (launch(jobs, it, "2", "--warn-after=5", "--start-method=zygote", LATE_RANK="1") for it in hosts[:2])
    line = first.prints("no step has ended .*; workers wait for their peers in init_process_group")[0]
    assert "rank 1 on n1 at <module> (train.py:4); rank 0 on n0 at <module> (train.py:5)" in line
