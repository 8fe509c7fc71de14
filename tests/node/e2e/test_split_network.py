"""Nodes that reach only a part of their job: a broken link, and a name server with an old answer."""

from __future__ import annotations

import signal
import subprocess

import pytest

from tests.chaos import sandbox
from tests.support.e2e.harness import ALL_AT_FIRST
from tests.support.e2e.named_hosts import named_hosts

pytestmark = [pytest.mark.slow, pytest.mark.system(sandbox.missing())]

TRAIN = """
import datetime, time, torch, torch.distributed as dist
dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=10))
while True:
    dist.all_reduce(torch.ones(9))
    print("a step of", dist.get_world_size(), flush=True)
    time.sleep(0.5)
"""


def test_two_nodes_that_cannot_reach_each_other_are_named_and_one_sits_out(jobs, tmp_path):
    (script := tmp_path / "train.py").write_text(TRAIN)
    with named_hosts(tmp_path, ("n0", "n1", "n2")) as hosts:
        rule = (
            f"table inet cut {{ chain in {{ type filter hook input priority 0; ip saddr {hosts[2].address} drop; }}; }}"
        )
        subprocess.run([*hosts[1].inside, "nft", rule], check=True)
        first, *_ = (
            jobs.launch(
                host.name, "2:3", endpoint="n0", conf=ALL_AT_FIRST, worker=(str(script),),
                options=(f"--node-rank={rank}", "--start-method=zygote", "--preload-later="), before=host.inside,
            )
            for rank, host in enumerate(hosts)
        )  # fmt: skip
        first.prints("round 1 is over: nodes n1 and n2 cannot reach each other")
        jobs.until(lambda: "a step of 2" in first.text(), "two nodes train")
        subprocess.run([*hosts[1].inside, "nft", "flush ruleset"], check=True)
        jobs.until(lambda: "a step of 3" in first.text(), "all nodes train")


@pytest.mark.parametrize(("number", "waits"), [(signal.SIGKILL, True), (signal.SIGTERM, True), (signal.SIGTERM, False)])
def test_a_replaced_host_waits_for_a_node_with_its_old_address_or_reports_the_overlap(jobs, tmp_path, number, waits):
    with named_hosts(tmp_path, ("old", "stays", "fresh"), {"pod-0.job": ("old",)}) as (old, stays, new):
        stale, fresh = tmp_path / "hosts", tmp_path / "fresh"
        fresh.write_text(stale.read_text().replace(f"{old.address} pod-0", f"{new.address} pod-0"))

        def start(rank, inside):
            conf = {} if waits else {"last_call_max": "1"}
            return jobs.launch(
                f"pod-{rank}", "1:2", endpoint="pod-0.job", conf=conf, options=(f"--node-rank={rank}",), before=inside
            )

        first, survivor = start(0, old.inside), start(1, stays.inside)
        world = jobs.world(2)
        first.send(number)
        first.ends()
        replacement = start(0, (*new.inside[:-1], str(fresh)))
        replacement.prints("other nodes may still look for the daemon at an old address" if waits else "^round 1: ")
        steps = len(jobs.progress(event="step", node="pod-1"))
        jobs.until(lambda: len(jobs.progress(event="step", node="pod-1")) > steps + 60, "the last call has passed")
        stale.write_text(fresh.read_text())
        assert jobs.world(2, after=world).nodes == ("pod-0", "pod-1")
        assert bool(replacement.printed("^round 1: ")) != waits
        for node in (survivor, replacement):
            assert bool(node.printed("two rounds of this job ran at the same time")) != waits
