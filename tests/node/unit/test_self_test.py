"""The decisions of a self-test: which settings it tries, which nodes it pairs, and what it names."""

from collections import Counter

import pytest

from rdzv.node.launcher.health.infiniband import active_ports
from rdzv.node.self_test import cures, rates, report

pytestmark = pytest.mark.smoke


def node(name, workers=8, interfaces=("eth0",), ports=None, **variables):
    return cures.TestedNode(
        name=name, workers=workers, interfaces=interfaces, variables=variables, rdma_ports=ports or {}
    )


def tried(backend, *nodes):
    return list(map(str, cures.to_try(backend, nodes)))


def test_the_common_cures_come_first():
    nodes = (node("a", interfaces=("eth0", "ib0", "docker0")), node("b", interfaces=("ens5", "ib0")))
    assert tried("nccl", *nodes)[:4] == [
        "NCCL_P2P_DISABLE=1",
        "NCCL_NET=Socket",
        "NCCL_SOCKET_IFNAME==eth0 on a; NCCL_SOCKET_IFNAME==ens5 on b",
        "NCCL_SOCKET_IFNAME==ib0",
    ]


def test_hosts_with_rdma_give_it_up_last():
    ports = {"mlx5_0:1": ("InfiniBand", 50e9), "mlx5_1:1": ("Ethernet", 25e9), "mlx5_2:1": ("InfiniBand", 50e9)}
    found = tried("nccl", node("a", ports=ports), node("b", ports=ports))
    assert found[:4] == [
        "NCCL_IB_HCA==mlx5_0:1,mlx5_2:1",
        "NCCL_CROSS_NIC=0",
        "NCCL_NET_GDR_LEVEL=0",
        "NCCL_IB_GID_INDEX=3",
    ]
    assert [setting for setting in found if "Socket" in setting] == found[-2:]
    alike = {"mlx5_0:1": ("InfiniBand", 50e9)}
    assert tried("nccl", *(node(name, 1, ports=alike) for name in "ab")) == [
        "NCCL_CROSS_NIC=0",
        "NCCL_NET_GDR_LEVEL=0",
        "NCCL_SOCKET_IFNAME==eth0",
        "NCCL_NET=Socket",
    ]


def test_a_setting_that_cannot_change_anything_is_not_tried():
    nodes = [node(name, workers=1, NCCL_NET="Socket") for name in "ab"]
    assert tried("nccl", *nodes) == ["NCCL_SOCKET_IFNAME==eth0"]
    assert tried("gloo", node("a"), node("b")) == ["GLOO_SOCKET_IFNAME=eth0"]
    assert tried("gloo", node("a", GLOO_SOCKET_IFNAME="lo")) == []


def test_the_number_of_trials_is_bounded():
    interfaces = [f"eth{number}" for number in range(50)]
    assert len(tried("nccl", *(node(name, interfaces=interfaces) for name in "ab"))) == 9


@pytest.mark.parametrize("count", [3, 4, 5, 6, 1001])
def test_each_node_meets_two_others_in_three_rounds(count):
    rounds = rates.ring_rounds({f"n{number}": "" for number in range(count)})
    assert len(rounds) <= 3
    for pairs in rounds:
        assert set(Counter(name for pair in pairs for name in pair).values()) == {1}
    meetings = Counter(name for pairs in rounds for pair in pairs for name in pair)
    assert list(meetings.values()) == [2] * count


def named(speeds, kinds):
    def measure(pairs):
        return [(pair, min(map(speeds.get, pair))) for pair in pairs]

    measured = measure(pair for pairs in rates.ring_rounds(kinds) for pair in pairs)
    measured += measure(rates.second_chances(rates.best_rates(measured), kinds))
    return list(rates.slow_nodes(rates.best_rates(measured), kinds))


def test_a_sound_node_between_two_slow_ones_is_not_named():
    speeds = dict.fromkeys("abcdefgh", 100.0) | {"b": 10.0, "d": 10.0}
    assert sorted(named(speeds, dict.fromkeys(speeds, ""))) == ["b", "d"]


def test_a_node_is_compared_only_with_its_kind():
    kinds = {"a": "old", "b": "new", "c": "old", "d": "new", "e": "new"}
    assert named({name: 1.0 if kind == "old" else 50.0 for name, kind in kinds.items()}, kinds) == []
    assert named({"a": 1.0, "b": 100.0}, {"a": "", "b": ""}) == []


def uses(network, **direct):
    return [{"name": name, "network": network, "is_direct": is_direct} for name, is_direct in direct.items()]


@pytest.mark.parametrize(
    ("a", "b", "end"),
    [(True, True, "with GPUDirect RDMA"), (True, False, "except on b"), (False, False, "without GPUDirect RDMA")],
)
def test_the_network_shows_gpu_direct(a, b, end):
    nodes = [{"name": name, "rdma_ports": {}} for name in "ab"]
    assert report.network([*uses("IB", a=a, b=b), *uses("IB", a=None)], nodes).text.endswith(end)


def test_the_nominal_rate_is_that_of_the_active_ports(tmp_path):
    for device in ("mlx5_0", "mlx5_1"):
        (port := tmp_path / device / "ports/1").mkdir(parents=True)
        for name, text in (("state", "4: ACTIVE"), ("rate", "400 Gb/sec (4X NDR)"), ("link_layer", "InfiniBand")):
            (port / name).write_text(f"{text}\n")
    assert active_ports(str(tmp_path)) == dict.fromkeys(("mlx5_0:1", "mlx5_1:1"), ("InfiniBand", 50e9))
    assert rates.nominal([100e9, 100e9]) == "; all active RDMA ports of a node have a nominal 100.0 GB/s"
    assert rates.nominal([100e9, 0.0]) == ""


def test_sockets_beside_an_active_port_get_a_warning(tmp_path):
    for device, state in (("mlx5_0", "1: DOWN"), ("mlx5_1", "4: ACTIVE")):
        (tmp_path / device / "ports/1").mkdir(parents=True)
        (tmp_path / device / "ports/1/state").write_text(state)
    nodes = [{"name": "a", "rdma_ports": active_ports(str(tmp_path))}, {"name": "b", "rdma_ports": {}}]
    row = report.network(uses("Socket", a=False, b=False), nodes)
    assert row.text.startswith("NCCL uses sockets on a, beside the active RDMA port mlx5_1:1;")
    rows = [report.Row(step, report.OK, None, "") for step in report.STEPS]
    text, has_passed = report.table([*rows, row], "", "")
    assert has_passed
    assert text.endswith(f"self-test passed, but {row.text}\n")
    assert report.network(uses("IB", a=None, b=None), nodes).text == "NCCL uses IB"
    assert report.network(uses("Socket", a=None), nodes[:1]).result == report.OK
