"""From "the job hangs" to its cause in one command, for each trouble that operators meet."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.daemon import DaemonProcess, daemon
from tests.support.etcd import etcd
from tests.support.ports import free_port
from tests.support.wire.ctl import Make, Rdzvctl, play, started


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DaemonProcess]:
    with daemon(tmp_path_factory.mktemp("daemon")) as found:
        yield found


def test_too_few_nodes(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        await make("few", "a", "3").open()
        out = await rdzvctl.shows("few waits for 2 more nodes: 1 of 3 joined, 10 min left.", "why", "few")
        assert "To do: Start rdzvrun with --rdzv-id=few on the missing node." in out

    play(served, story)


def test_a_job_is_well_while_it_makes_steps(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        await started(node := make("well", "a", "1"))
        await node.heartbeat(progress=pb.Progress(workers=1, counted_steps=7, step_us=200_000))
        assert "To do" not in await rdzvctl.shows("It makes steps, and is well.", "why", "well")
        await node.heartbeat(progress=pb.Progress(workers=1, counted_steps=7, step_us=200_000, idle_ms=20_000))
        assert "is well" not in await rdzvctl.shows("If training makes no progress", "why", "well")

    play(served, story)


def test_a_worker_that_fails_on_every_start(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        node = make("failing", "a", "1", max_restarts=2)
        await node.open()
        await node.offer(after="")
        for number in (1, 2, 3):
            await node.assigned(number)
            await node.hold(pb.FAILED, 0, pb.Failure(exit_code=3, text="Traceback\nOSError: no such file: data.bin"))
            if number < 3:
                await node.offer()
        out = await rdzvctl.shows("failing has failed: rank 0 on a exited with code 3", "why", "failing")
        assert "(3 rounds in a row broke soon after their start)" in out
        assert "OSError: no such file: data.bin" in out

    play(served, story)


def test_a_node_that_cannot_reach_the_bootstrap_store(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        a, b = make("apart", "a", "2"), make("apart", "b", "2")
        await started(a, b)
        b.state.worker_group.master_unreachable = True
        await b.hold(pb.STOPPED, 0)
        await a.stopped()
        out = await rdzvctl.shows("apart waits: node b cannot reach the bootstrap store of a", "why", "apart")
        assert "it is at 10.9.8.7 port 4321; a firewall may block it" in out
        assert "To do: Allow connections between all nodes" in out

    play(served, story)


def test_two_nodes_with_different_options(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        await make("options", "a", "2", max_restarts=1).open()
        await rdzvctl.shows("1 of 2 joined", "why", "options")
        await make("options", "odd", "2", max_restarts=3).open()  # other jobs of this daemon have a node b
        out = await rdzvctl.shows("Node odd is refused", "why", "options")
        assert "--max-restarts is 1 in this job, 3 on this node" in out
        assert "To do: Start rdzvrun on odd again with the options of the other nodes." in out
        assert "node odd is refused" in (await rdzvctl("why", "odd")).out

    play(served, story)


def test_a_cordoned_host(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        assert (await rdzvctl("cordon", "gpu-1", "--reason=new disk")).code == 0
        late = make("short", "late", "2", host="gpu-1")
        await late.open()
        out = await rdzvctl.shows("short has no nodes. A launcher on gpu-1 was refused", "why", "short")
        assert "because this host is cordoned: new disk (" in out
        assert (
            "To do: Start the node on another host. Or accept launchers on gpu-1 again: rdzvctl uncordon gpu-1" in out
        )
        assert (await rdzvctl("why", "gpu-1")).out == out
        await make("short", "a", "2").open()
        await rdzvctl.shows("short waits for 1 more node: 1 of 2 joined", "why", "short")
        await rdzvctl.shows("launchers on gpu-1 are refused, because it is cordoned: new disk (", "jobs")
        assert (await rdzvctl("uncordon", "gpu-1")).code == 0
        await rdzvctl.shows("To do: Start rdzvrun with --rdzv-id=short on the missing node.", "why", "short")

    play(served, story)


def test_a_lost_node(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        a, b = make("lost", "a", "2"), make("lost", "gpu-17", "2")
        await started(a, b)
        await b.close()
        await a.stopped()
        out = await rdzvctl.shows("Node gpu-17 is lost: its connection broke.", "why", "lost")
        assert "lost waits for 1 more node: 1 of 2 joined" in out
        assert "To do: Look at gpu-17" in out
        assert "node gpu-17 is lost" in (await rdzvctl("why", "gpu-17")).out

    play(served, story)


def test_all_nodes_wait_for_one_that_is_stopping(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        a, b = make("stopping", "a", "2"), make("stopping", "slow", "2")
        await started(a, b)
        assert (await rdzvctl("restart", "stopping", "--yes")).code == 0
        await a.stopped()
        out = await rdzvctl.shows("All nodes of stopping wait for workers to stop on slow", "why", "stopping")
        assert "To do: Wait: they are killed after --shutdown-timeout" in out

    play(served, story)


def test_two_jobs_under_similar_ids(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        await make("job-typo", "a", "4").open()
        await make("job-tpyo", "b", "4").open()
        out = await rdzvctl.shows("Another job waits too, with 1 of 4 nodes: job-tpyo.", "why", "job-typo")
        assert "To do: If these are meant as one job, give all nodes the same --rdzv-id." in out

    play(served, story)


def test_two_jobs_under_one_id(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        first, second = make("same", "a", "1"), make("same", "b", "1")
        for node, submission in ((first, "100"), (second, "101")):
            node.state.submission, node.state.submission_exclusive = submission, True
        await started(first)
        await second.open()
        out = await rdzvctl.shows("Node b waits: job 'same' belongs to submission 100", "why", "same")
        assert "To do: Give each job its own --rdzv-id" in out

    play(served, story)


def test_a_spare_that_is_never_let_in(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        a, spare = make("full", "a", "1"), make("full", "extra", "1")
        await started(a)
        await spare.open()
        await spare.until(lambda it: it.HasField("waiting"))
        await spare.offer()
        out = await rdzvctl.shows("extra waits as a spare", "why", "extra")
        assert "and is full" in out
        assert "To do: It takes the place of a node that is lost." in out

    play(served, story)


def test_a_standby_names_the_leader_and_both_name_a_broken_etcd(tmp_path: Path) -> None:
    with etcd(tmp_path, members=3) as cluster:
        options = ("--backend=etcd", f"--etcd-endpoints={','.join(cluster.endpoints)}")
        with daemon(tmp_path, *options) as first:

            async def story(rdzvctl: Rdzvctl, make: Make) -> None:
                await rdzvctl.shows(f"{first.endpoint}  leads", "daemon")
                node = make("job", "a", "2")
                await node.open()
                await node.until(lambda it: it.HasField("waiting"))
                with daemon(tmp_path, *options) as second:
                    standby = Rdzvctl(second.endpoint)
                    await standby.shows(f"the daemon at {first.endpoint} leads", "daemon")
                    await standby.shows("job waits for 1 more node", "why")
                    for member in cluster.members[1:]:
                        member.kill()
                    await standby.shows("etcd has no quorum", "why")

            play(first, story)


def test_no_daemon_answers() -> None:
    endpoint = f"127.0.0.1:{free_port()}"
    ended = Rdzvctl(endpoint).run("why")
    assert ended.code == 5
    assert ended.out == (
        f"No daemon answers at {endpoint}: Connection refused. "
        "Start rendezvousd there, or name its host with --endpoint.\n"
    )
