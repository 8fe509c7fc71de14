"""The self-test passes a healthy cluster, and names only a setting that is needed."""

from pathlib import Path

import pytest

from tests.support.e2e.harness import until
from tests.support.e2e.self_test import results
from tests.support.paths import python_path

KERNELS = {"PYTHONPATH": python_path(Path(__file__).with_name("site"))}


def test_a_hang_between_two_gpus_is_cured_without_peer_to_peer(jobs, stand_ins):
    host = stand_ins("a", 2)
    host.set(p2p_hangs=1, infiniband=1)
    node = jobs.run("a", "--nproc-per-node=2", "--self-test", env=host.env | KERNELS)
    assert node.ends() == 1
    found = results(node)
    assert found["all-reduce"] == "FAILED the first all-reduce fails with nccl, 2 ranks: it hangs for 20 s"
    assert found["network"] == "ok NCCL uses IB"
    assert found["setting"].startswith("ok it works with NCCL_P2P_DISABLE=1; the GPUs of a node then exchange data")
    assert "NCCL_P2P_DISABLE=1" in node.text().splitlines()[-1]
    assert jobs.alive() == []


@pytest.mark.slow
def test_a_hang_that_does_not_come_again_gets_no_cure(jobs, stand_ins):
    host = stand_ins("a", 2)
    host.set(connect_hangs=1)
    node = jobs.run("a", "--nproc-per-node=2", "--self-test", env=host.env | KERNELS)
    until(lambda: "trying NCCL_P2P_DISABLE=1" in node.text(), "the first setting is tried")
    host.set(connect_hangs=0)
    assert node.ends() == 0
    found = results(node)
    assert found["all-reduce"].endswith("it hangs for 20 s; with the same settings, a later one works")
    assert (found["all-reduce"].split()[0], "setting" in found, found["restart"].split()[0]) == ("WARNING", False, "ok")


@pytest.mark.slow
@pytest.mark.parametrize("setting", [{"cold_s": 60}, {"start_s": 25}], ids=str)
def test_a_slow_start_of_nccl_is_no_hang(jobs, stand_ins, setting):
    host = stand_ins("a", 2)
    host.set(**setting)
    node = jobs.run("a", "--nproc-per-node=2", "--self-test", env=host.env | KERNELS)
    assert node.process.wait(550) == 0
    assert {text.split()[0] for text in results(node).values()} == {"ok", "skipped"}


def test_a_torch_without_kernels_for_the_gpu_fails(jobs, stand_ins):
    node = jobs.run("a", "--nproc-per-node=1", "--self-test", env=stand_ins("a", 1).env)
    assert node.ends() == 1
    assert "local rank 0 cannot use its GPU" in results(node)["health"]


@pytest.mark.slow
def test_a_broken_fabric_is_named_also_with_a_plug_in(jobs, stand_ins):
    jobs.daemon()
    hosts = {name: stand_ins(name, 1) for name in "ab"}
    for host in hosts.values():
        host.set(infiniband=1, ib_plugin=1, ib_fails=1)
    nodes = [jobs.launch(it, "2", options=["--self-test"], worker=(), env=hosts[it].env | KERNELS) for it in hosts]
    assert [node.ends() for node in nodes] == [1, 1]
    found = results(nodes[0])
    assert ": Call to ibv_modify_qp failed with 110" in found["all-reduce"]
    assert found["network"] == "ok NCCL uses IB, with GPUDirect RDMA"
    assert found["setting"].startswith("ok it works with NCCL_NET=Socket;")
