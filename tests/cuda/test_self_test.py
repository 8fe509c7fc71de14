"""The self-test finds the setting that cures a hang of NCCL."""

from tests.support.e2e.self_test import results


def test_a_hang_between_two_gpus_is_cured_without_peer_to_peer(jobs, stand_ins):
    host = stand_ins("a", 2)
    host.set(p2p_hangs=1, infiniband=1)
    node = jobs.run("a", "--nproc-per-node=2", "--self-test", env=host.env)
    assert node.ends() == 1
    found = results(node)
    assert found["all-reduce"] == "FAILED the first all-reduce fails with nccl, 2 ranks: it hangs for 20 s"
    assert found["network"] == "ok NCCL uses IB"
    assert found["setting"].startswith("ok it works with NCCL_P2P_DISABLE=1; the GPUs of a node then exchange data")
    assert "NCCL_P2P_DISABLE=1" in node.text().splitlines()[-1]
    assert jobs.alive() == []
