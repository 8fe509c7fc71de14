"""Each command that `rdzvctl why` suggests is run as it is printed, and has the effect that the advice promises."""

from __future__ import annotations

import asyncio
import json
import re
import shlex

import pytest

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.daemon import daemon
from tests.support.wire.ctl import play, started


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with daemon(tmp_path_factory.mktemp("daemon"), "--growth-delay=0.1", "--last-call-timeout=0.1") as found:
        yield found


async def follow(rdzvctl, name, when):
    """Run the suggested commands once the answer has this text. Return their names."""
    await rdzvctl.shows(when, "why", name)
    todo = json.loads((await rdzvctl("why", name, "-o", "json")).out)["todo"]
    commands = [shlex.split(text) for text in re.findall(r": rdzvctl (.*)", todo)]
    for command in commands:
        ended = await rdzvctl(*command, *(["--yes"] if command[0] in ("restart", "scale", "close", "remove") else []))
        assert ended.code == 0, ended
    return [command[0] for command in commands]


async def next_round(*members):
    """Return the size of the next round."""
    for node in members:
        await node.stopped()
    return (await members[0].assigned(2)).group_size


async def as_spare(node):
    await node.open()
    await node.until(lambda it: it.HasField("waiting"))
    await node.offer()


def test_a_job_below_its_new_minimum_is_not_restarted_before_it_can_start_again(served):
    async def story(rdzvctl, make):
        nodes = [make("lr 0.1", name, "2") for name in "ab"]
        await started(*nodes)
        await rdzvctl("scale", "lr 0.1", "3", "--yes")
        assert await follow(rdzvctl, "lr 0.1", "The next round needs 3 nodes") == ["scale"]
        assert await follow(rdzvctl, "lr 0.1", "To start all workers again") == ["restart"]
        assert await next_round(*nodes) == 2

    play(served, story)


@pytest.mark.parametrize(("scaled", "grow"), [("1", pb.GROW_QUIET), ("3", pb.GROW_QUIET), ("1", pb.GROW_NEVER)])
def test_a_spare_gets_a_seat(served, scaled, grow):
    async def story(rdzvctl, make):
        job = f"spare-{scaled}-{grow}"
        member, spare = (make(job, name, "1", grow=grow) for name in ("a", f"{job}-b"))
        await started(member)
        await as_spare(spare)
        await rdzvctl("scale", job, scaled, "--yes")
        assert await follow(rdzvctl, f"{job}-b", "waits as a spare") == ["scale"]
        if grow == pb.GROW_NEVER:
            assert await follow(rdzvctl, job, "lets in no more nodes") == ["restart"]
        assert await next_round(member) == 2

    play(served, story)


def test_no_command_is_suggested_where_none_would_help(served):
    async def story(rdzvctl, make):
        a, b, spare = (make("ending", name, "2") for name in ("a", "slow", "c"))
        await started(a, b)
        await as_spare(spare)
        await a.hold(pb.SUCCEEDED, 0)
        assert await follow(rdzvctl, "ending", "1 of 2 nodes have finished") == []
        await rdzvctl("remove", "slow", "--job=ending", "--yes")
        await a.stopped()
        assert await follow(rdzvctl, "ending", "wait for workers to stop on slow") == []
        await b.stopped()
        assert await follow(rdzvctl, "slow", "who asked") == ["events"]

    play(served, story)


def test_the_second_job_of_one_id_starts(served):
    async def story(rdzvctl, make):
        first, second = make("same", "old", "1"), make("same", "new", "1")
        for node in (first, second):
            node.state.submission, node.state.submission_exclusive = node.state.node_name, True
        await started(first)
        await second.open()
        assert await follow(rdzvctl, "same", "Node new waits") == ["close"]
        await first.close()
        await second.until(lambda it: bool(it.job_uid))
        await second.offer()
        await second.assigned()

    play(served, story)


def test_a_cordoned_host_joins(served):
    async def story(rdzvctl, make):
        await rdzvctl("cordon", "gpu-1")
        await make("short", "first", "1", host="gpu-1").open()
        assert await follow(rdzvctl, "short", "is cordoned") == ["uncordon"]
        await started(make("short", "again", "1", host="gpu-1"))

    play(served, story)


def test_a_stalled_job_starts_again(served):
    async def story(rdzvctl, make):
        node = make("stalled", "a", "1")
        await started(node)
        node.state.work.vitals.stall.CopyFrom(pb.Stall(seconds=35, has_steps=True))
        await node.report()
        hang = node.state.worker_group.hang
        hang.check = (await node.until(lambda it: it.hang_check > 0)).hang_check
        hang.workers.add(stack=["load (train.py:7)"])
        await node.report()
        await node.until(lambda it: bool(it.work.alerts))
        await node.report()
        node.state.progress.CopyFrom(pb.Progress(workers=1, step=7, idle_ms=35_000, step_us=200_000))
        await node.report()
        following = asyncio.create_task(follow(rdzvctl, "stalled", "has made no progress since step 7"))
        hang.check = (await node.until(lambda it: it.hang_check > hang.check)).hang_check
        await node.report()
        assert await following == ["stacks", "restart"]
        assert await next_round(node) == 1

    play(served, story)


def test_a_node_with_a_wrong_token_is_named_and_joins_with_the_right_one(tmp_path, monkeypatch):
    (tokens := tmp_path / "tokens").write_text(f"all:node,operator,reader:*:{'a' * 32}\nother:node:other:{'b' * 32}\n")
    tokens.chmod(0o600)

    async def story(rdzvctl, make):
        monkeypatch.setenv("RENDEZVOUSD_TOKEN", "a" * 32)
        first = make("job", "a", "2")
        await as_spare(first)
        for token, reason in (("", "it has no token"), ("c" * 32, "is not valid"), ("b" * 32, "does not allow")):
            with monkeypatch.context() as patch:
                patch.setenv("RENDEZVOUSD_TOKEN", token)
                await make("job", "b", "2").open()
            assert "A launcher at 127.0.0.1 was refused" in await rdzvctl.shows(reason, "why", "job")
        await make("jbo", "c", "2").open()
        assert "was refused" in await rdzvctl.shows("Another job waits too, with 1 of 2 nodes: jbo.", "why", "job")
        await started(make("job", "b", "2"))
        assert "refused" not in await rdzvctl.shows("job runs", "why", "job")

    with daemon(tmp_path, f"--token-file={tokens}") as served:
        play(served, story)


def test_a_refusal_that_its_host_has_overcome_is_no_advice(tmp_path, monkeypatch):
    (tokens := tmp_path / "tokens").write_text(f"all:node,operator,reader:*:{'a' * 32}\n")
    tokens.chmod(0o600)

    async def story(rdzvctl, make):
        monkeypatch.setenv("RENDEZVOUSD_TOKEN", "")
        await (forgetful := make("job", "a", "1:2")).open()
        await forgetful.ended()
        monkeypatch.setenv("RENDEZVOUSD_TOKEN", "a" * 32)
        await started(make("job", "a", "1:2"))
        assert "refused" not in await rdzvctl.shows("job runs", "why", "job")

    with daemon(tmp_path, f"--token-file={tokens}") as served:
        play(served, story)


def test_a_job_stops_waiting_for_a_busy_worker(served):
    async def story(rdzvctl, make):
        node, spare = make("busy (1)", "saver"), make("busy (1)", "spare")
        node.state.work.CopyFrom(pb.Work())
        await started(node)
        await started(make("beside", "saver", "1"))
        await as_spare(spare)
        await node.until(lambda it: it.work.asks)
        node.state.work.CopyFrom(pb.Work(answers=True, busy="rank 0 is in the phase 'save'"))
        await node.report()
        assert await follow(rdzvctl, "busy (1)", "To stop them now") == ["restart"]
        assert await follow(rdzvctl, "busy (1)", "To give up this state") == ["remove"]
        await node.until(lambda it: it.HasField("removed"))
        await node.hold(pb.STOPPED, 0)
        assert (await spare.assigned(2)).group_size == 1

    play(served, story)


def test_suggested_sizes_have_the_shape_of_the_job(served):
    async def story(rdzvctl, make):
        a, b, *spares = (make("pairs", f"pairs-{name}", "2", node_multiple=2) for name in "abcde")
        await started(a, b)
        await as_spare(spares[0])
        assert await follow(rdzvctl, "pairs-c", "needs more nodes") == []
        await rdzvctl("scale", "pairs", "4", "--yes")
        assert await follow(rdzvctl, "pairs", "The next round needs 4 nodes") == ["scale"]
        await rdzvctl("scale", "pairs", "2", "--yes")
        for spare in spares[1:]:
            await as_spare(spare)
        assert await follow(rdzvctl, "pairs-c", "scale pairs 2:4") == ["scale"]
        assert await next_round(a, b) == 4

    play(served, story)
