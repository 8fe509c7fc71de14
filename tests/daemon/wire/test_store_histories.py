"""Histories of store calls are linearizable on three real members of etcd, while members are cut off."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import random
import time
from typing import NamedTuple

import pytest

from rendezvousd.common import aio
from rendezvousd.v1 import store_pb2
from tests.support.daemon import daemon
from tests.support.etcd import etcd, until
from tests.support.in_thread import in_thread
from tests.support.ports import free_port
from tests.support.proxy import Proxy
from tests.support.wire.calls import call
from tests.support.wire.ctl import started
from tests.support.wire.node import cast


class Call(NamedTuple):
    began: float
    ended: float
    method: str
    number: int  # that was set or added
    result: int


def is_linearizable(calls):
    """Return whether the calls on one key have an order that respects real time and explains their results."""

    @functools.cache
    def search(left, value):
        first_end = min((it.ended for it in left), default=0)
        return not left or any(
            it.began <= first_end
            and it.result == (it.number if it.method == "Set" else value + it.number)
            and search(left - {it}, it.result)
            for it in left
        )

    return search(frozenset(calls), 0)


def test_the_check_finds_a_write_that_rolls_back():
    later = [Call(2, 3, "Set", 2, 2), Call(4, 5, "Get", 0, 1)]
    assert not is_linearizable([Call(0, 1, "Set", 1, 1), *later])
    assert is_linearizable([Call(0, 3, "Set", 1, 1), *later])


def peer_link(member):
    """Move a member's peer port, and return a proxy for the old one."""
    port = free_port()
    member.kill()
    member.options.append(f"--listen-peer-urls=http://127.0.0.1:{port}")
    member.start()
    return Proxy(port, member.peer_port)


@pytest.mark.slow
def test_no_acknowledged_write_rolls_back(tmp_path):
    chance, numbers, history = random.Random(1), itertools.count(1000, 1000), []
    scope = store_pb2.Scope(run_id="job")

    def perform(endpoint, *methods):
        for method in methods:
            number, began = 0 if method == "Get" else next(numbers), time.monotonic()
            fields = {"Set": {"value": b"%d" % number}, "Add": {"amount": number}, "Get": {}}[method]
            reply = call(endpoint, f"Store/{method}", scope=scope, key="key", **fields)
            result = number if method == "Set" else reply.sum if method == "Add" else int(reply.value)
            history.append(Call(began, time.monotonic(), method, number, result))

    async def term(cluster, links, stack):
        """Start a daemon that uses a follower, and make calls while this follower is cut off."""
        leader = await in_thread(cluster.leader)
        follower = chance.choice([it for it in cluster.members if it is not leader])
        options = ("--backend=etcd", f"--etcd-endpoints={follower.endpoint},{leader.endpoint}", "--leader-ttl=10")
        served = await in_thread(stack.enter_context, daemon(tmp_path, *options, "--reconnect-grace=600"))
        await until(lambda: "serves on" in served.text())
        if not scope.job_uid:
            async with cast(served.endpoint) as make:
                await started(node := make("job", "a", "1"))
                scope.job_uid = node.desired_state.job_uid
        await in_thread(perform, served.endpoint, "Get" if history else "Set")
        links[follower].hold()
        plans = [["Set", *chance.choices(["Set", "Add", "Get"], k=4)] for _ in range(3)]
        await asyncio.gather(*(in_thread(perform, served.endpoint, *plan) for plan in plans))
        links[follower].release()
        await in_thread(lambda: follower.ask("kv/put", key="eA=="))  # it is sent after the messages that waited

    async def story(cluster):
        async with contextlib.AsyncExitStack() as proxies:
            links = {member: await proxies.enter_async_context(peer_link(member)) for member in cluster.members}
            for _ in range(5):
                with contextlib.ExitStack() as stack:
                    await term(cluster, links, stack)
                    await in_thread(stack.close)

    with etcd(tmp_path, members=3) as cluster:
        aio.run(story(cluster))
    assert is_linearizable(history), history
