"""A job whose nodes share no folder survives the death of a host, from the memory of its partner."""

import json
import os
import random
import signal
import subprocess

import pytest

from tests.chaos import sandbox
from tests.support.e2e.checks import assert_checked
from tests.support.e2e.harness import RDZVRUN
from tests.support.e2e.lost_hosts import TOKEN, cluster_of
from tests.support.e2e.sharded_jobs import SLOW

pytestmark = pytest.mark.system(sandbox.missing())

WIDE = "8000"  # a shard has several chunks
NOT_SENT = "cannot send the snapshots to a partner"


@pytest.fixture
def cluster(jobs):
    with cluster_of(jobs) as found:
        yield found


def test_the_host_of_rank_0_dies(cluster):
    cluster.start("abc", conf={"master_port_range": "30000-30099"})
    step = cluster.delivers()
    assert 30000 <= cluster.mover_port("a") <= 30099
    cluster.kill(cluster.node_of(0))
    assert cluster.trains(2) >= step - 1
    cluster.finish()
    assert_checked(cluster.text())
    assert "is not checked" not in cluster.text()


@SLOW
def test_a_trainer_with_ddp_survives_a_second_fault_during_the_restart(cluster):
    folder = cluster.jobs.directory
    cluster.start("ab", words=["trainer"])
    for number, (dies, stays, spare) in enumerate(["abc", "bcd"], 2):
        cluster.trains(number - 1)
        step = cluster.delivers()
        (folder / "hold").touch()
        cluster.kill(dies)
        cluster.start(spare, words=["trainer"])
        cluster.nodes[spare].prints("bytes are fetched ahead")
        cluster.jobs.until(lambda stays=stays: cluster.is_held(stays), "the survivor's worker sets up")
        if number == 2:
            for _ in range(2):  # its launcher then suspects a lack of memory, and frees its slots at each start
                cluster.kill_worker(stays)
                cluster.jobs.until(lambda stays=stays: cluster.is_held(stays), "its next worker sets up")
            cluster.kill(spare)
            cluster.start(spare, words=["trainer"])
        else:
            cluster.kill(stays)
            cluster.start("e", words=["trainer"])
        (folder / "hold").unlink()
        assert cluster.trains(number) >= step - 1
    cluster.finish()


@SLOW
def test_hsdp_sends_no_tensors_and_resumes_from_a_replica(cluster):
    cluster.start("abc", words=["hsdp"], nproc=2)
    cluster.trains(1)
    step = cluster.delivers()
    cluster.kill(cluster.node_of(0))
    assert cluster.trains(2) >= step - 1
    cluster.finish()
    assert "has arrived" not in cluster.text()
    assert_checked(cluster.text())


@SLOW
def test_a_node_that_sends_nothing_leaves_the_others_their_partners(cluster):
    cluster.start("a", "--rescue-bandwidth=0", nnodes="3")
    cluster.start("bc", nnodes="3")
    step = cluster.delivers()
    assert "has arrived" not in cluster.nodes["a"].text()
    assert cluster.text().count("a node has no partner") == 1
    cluster.kill("b")
    cluster.start("d", nnodes="3")
    assert cluster.trains(2) >= step - 1
    cluster.finish()


@SLOW
def test_a_job_with_tls_and_two_workers_on_each_node(jobs):
    command = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=head"
    subprocess.run([*command.split(), "-addext", "subjectAltName=DNS:head"], cwd=jobs.directory, check=True)
    with cluster_of(jobs, f"--tls-cert={jobs.directory}/cert", f"--tls-key={jobs.directory}/key") as cluster:
        cluster.start("abc", words=["ddp", WIDE], nproc=2, conf={"tls_ca": f"{jobs.directory}/cert"})
        step = cluster.delivers()
        assert json.loads(cluster.mover("a").environ()["RENDEZVOUSD_MOVER"])["uses_tls"]
        cluster.kill(cluster.node_of(0))
        assert cluster.trains(2) >= step - 1
        cluster.finish()


@SLOW
@pytest.mark.parametrize("kind", ["fsdp2", "ddp"])
def test_the_job_shrinks_after_a_death_and_a_drain_and_grows_again(cluster, kind):
    options = {"nnodes": "1:3", "words": [kind, WIDE], "conf": {"last_call_timeout": "60"}}
    cluster.start("abc", **options)
    step = cluster.delivers()
    cluster.kill(cluster.node_of(0))
    assert cluster.trains(2) >= step
    leaves = cluster.nodes.pop(cluster.node_of(0))
    leaves.send(signal.SIGTERM)
    assert leaves.ends() == 128 + signal.SIGTERM
    assert cluster.trains(3) == cluster.rounds()[1][-1].steps
    cluster.start("de", **options)
    assert cluster.trains(4) >= cluster.rounds()[2][-1].steps - 1
    cluster.finish()


@SLOW
def test_nodes_that_sit_out_with_their_partners_still_serve_their_shards(cluster):
    cluster.start("abc", nnodes="1:3", conf={"last_call_timeout": "60"})
    step = cluster.delivers()
    control = f"{RDZVRUN.with_name('rdzvctl')} --endpoint=head:29400 scale job 1 --yes"
    cluster.run("head", f"RENDEZVOUSD_TOKEN={TOKEN['RENDEZVOUSD_TOKEN']} {control}")
    assert cluster.trains(2) >= step
    cluster.finish()


@SLOW
def test_a_partner_that_cannot_be_reached_gets_one_line_and_a_dead_worker_costs_no_more(cluster):
    cluster.start("ab")
    cluster.delivers()
    port = cluster.mover_port("b")
    chain = f"chain in {{ type filter hook input priority 0; tcp dport {port} drop; }}"
    cluster.run("b", f"nft 'table inet closed {{ {chain}; }}'")
    cluster.jobs.until(lambda: cluster.text().count("has not reached the partner") >= 6, "several failures")
    assert cluster.text().count(f"rdzv: {NOT_SENT}") == 1
    cluster.kill_worker("b")
    assert cluster.trains(2) >= cluster.rounds()[0][-1].steps - 2
    cluster.finish()


@SLOW
def test_a_copy_that_cannot_be_fetched_leads_to_the_folder(cluster):
    shared = f"--rescue-dir={cluster.jobs.directory}/shared"
    cluster.start("ab", shared)
    cluster.trains(1, steps=6)
    cluster.jobs.until(lambda: cluster.arrived("storage"), "the first write")
    port = cluster.mover_port("b")
    chain = f"chain out {{ type filter hook output priority 0; tcp dport {port} reject with tcp reset; }}"
    cluster.run("c", f"nft 'table inet closed {{ {chain}; }}'")
    cluster.start("c", shared)
    cluster.nodes["c"].prints("spare")  # without one, the survivor would soon write its copies to the folder
    cluster.kill("a")
    step = cluster.arrived("storage")
    assert cluster.trains(2) == step
    cluster.finish()


@SLOW
def test_a_requeue_after_a_dead_host_continues_from_what_its_partner_has_written(cluster):
    shared = f"--rescue-dir={cluster.jobs.directory}/shared"
    lineage = {"RENDEZVOUSD_LINEAGE": "task-1"}
    cluster.start("ab", shared, env=lineage)
    cluster.trains(1, steps=5)
    step = cluster.delivers()
    cluster.kill("a")
    survivor = cluster.nodes.pop("b")
    survivor.prints("round 1 is over: node a was lost")
    survivor.send(signal.SIGTERM)
    survivor.ends()
    cluster.start("cd", shared, env=lineage, run_id="second")
    assert cluster.trains(2) >= step
    cluster.finish()


@SLOW
def test_chaos_among_senders_partners_and_fetching_spares_changes_no_bit(cluster):
    """The transfers take seconds, so each fault meets one. A run without faults follows."""
    rng = random.Random(int(os.environ.get("SEED", "0")))
    faults = ["host", "host", "spare", "worker, then host", signal.SIGKILL, signal.SIGSTOP]
    rng.shuffle(faults)

    def start(names):
        cluster.start(names, "--rescue-bandwidth=2", nnodes="3", words=["fsdp2", WIDE])

    start("abc")
    for fault in faults:
        step = cluster.delivers()
        number = len(cluster.rounds())
        victim = rng.choice("abc")
        if isinstance(fault, signal.Signals):
            (mover := cluster.mover(victim)).send_signal(fault)
            cluster.jobs.until(lambda mover=mover: not mover.is_running(), "the mover has ended")
            continue
        if fault == "worker, then host":
            cluster.kill_worker(victim)
            number += 1
            cluster.trains(number, steps=2)
        cluster.kill(victim)
        if fault == "spare":
            chain = "chain in { type filter hook input priority 0; limit rate over 200 kbytes/second drop; }"
            cluster.run("d", f"nft 'table inet slow {{ {chain}; }}'")
            start("d")
            cluster.jobs.until(lambda: "fetching ahead" in cluster.nodes["d"].text(), "the spare fetches")
            assert "fetched ahead" not in cluster.nodes["d"].text()
            cluster.kill("d")
        start(victim)
        assert cluster.trains(number + 1, steps=1) >= step - 1
    cluster.delivers()
    cluster.finish()

    noted = {(note.steps, note.digest) for notes in cluster.rounds() for note in notes}
    number = len(cluster.rounds())
    (cluster.jobs.directory / "orders/finish").unlink()
    cluster.start("abc", "--rescue-bandwidth=0", nnodes="3", words=["fsdp2", WIDE], run_id="calm")
    assert cluster.trains(number + 1, steps=max(steps for steps, _ in noted)) == 0
    assert noted <= {(note.steps, note.digest) for note in cluster.rounds()[-1]}
    cluster.finish()


@SLOW
@pytest.mark.timeout(2400)
def test_gpt_2_survives_a_dead_host_over_a_limited_link(cluster, monkeypatch):
    monkeypatch.setattr("tests.support.e2e.harness.LIMIT_S", 600)
    for name in "abc":
        cluster.limit(name, "1gbit")
    cluster.start("abc", words=["gpt2"])
    step = cluster.jobs.until(lambda: cluster.arrived("partner"), "a step reaches the partner")
    cluster.kill(cluster.node_of(0))
    assert cluster.trains(2, steps=1) >= step
    cluster.finish()
