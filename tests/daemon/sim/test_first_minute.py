"""The check of the workers' path in jobs of any size: the engine, the messages, and the launcher's decisions."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter

import pytest

from rdzv.net.exchange import STEP_S
from rdzv.node.connection import convert as launcher
from rdzv.node.launcher.survey import check
from rendezvousd.common.alert_kinds import NETWORK
from rendezvousd.common.paths import GLOO, Path, Paths, PathTrouble, Result
from rendezvousd.common.vitals import Alert
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.rpc.render import Renderer
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import paths_pb
from tests.daemon.sim.engine_sim import SimNode, beating, engine_running
from tests.support.simloop import simulate
from tests.support.work import work_with


def paths_of(number):
    path = Path(library=GLOO, interface="eth0", address=f"10.0.{number >> 8}.{number & 255}", port=40000)
    return Paths(node_name=f"n{number}", key=f"{number:016}", paths=(path,))


async def first_round(engine, count, old=(), odd=None):
    """Return the nodes of a new round. Those with a number in `old` report no paths, and `odd` has another torch."""
    nodes = [SimNode(engine, f"n{it}", spec=JobSpec(min_nodes=count, max_nodes=count)) for it in range(count)]
    for number, node in enumerate(nodes):
        node.paths = b"" if number in old else paths_pb(paths_of(number)).SerializeToString()
        node.description = frozenset({("torch", "2.8" if number == odd else "2.9")})
        node.offers()
    await asyncio.sleep(0.2)
    return nodes


def received(renderer, node):
    data = renderer.desired_state(node.run_id, node.uid, bytes(8))
    return launcher.desired_state(pb.DesiredState.FromString(data), 0.0)


@pytest.mark.parametrize(("count", "old"), [(1, ()), (2, ()), (2, (0,)), (3, ()), (9, (2, 3)), (101, ())])
def test_neighbours_are_few_and_mutual_and_connect_all_nodes_that_answer(count, old):
    async def story():
        async with engine_running() as (engine, _):
            nodes, renderer = await first_round(engine, count, old), Renderer(engine)
            return [received(renderer, node).neighbours for node in nodes]

    found = simulate(story())
    links = {(number, int(it.key)) for number, those in enumerate(found) for it in those}
    assert all(it == paths_of(int(it.key)) for those in found for it in those)
    assert max(map(len, found)) <= 4
    assert all((other, one) in links and one != other and one not in old for one, other in links)
    able = [it for it in range(count) if it not in old]
    assert set(itertools.pairwise(able)) <= links


@pytest.mark.parametrize("count", [100, pytest.param(10_000, marks=pytest.mark.slow)])
def test_one_node_behind_a_firewall_and_one_with_another_torch_are_named_with_constant_work(count):
    blocked, odd, exchanges = paths_of(count // 3), count // 5, Counter()

    async def network(path, key, own_key, _libraries):
        exchanges[own_key] += 1
        exchanges[key] += 1
        await asyncio.sleep(STEP_S if path in blocked.paths else 0.001)
        return Result(PathTrouble.NO_ANSWER if path in blocked.paths else PathTrouble.NONE)

    async def run(number, node, renderer):
        node.report()  # it has received its seat
        for text in await asyncio.gather(
            *(check(paths_of(number), it, network) for it in received(renderer, node).neighbours)
        ):
            if text:
                node.work = work_with(alerts=(Alert(NETWORK, text, 1),))
                node.report()

    async def story():
        async with engine_running() as (engine, _):
            nodes, renderer = await first_round(engine, count, odd=odd), Renderer(engine)
            await asyncio.gather(beating(nodes, 8), *(run(number, it, renderer) for number, it in enumerate(nodes)))
            assert nodes[0].job().running.number == 1
            return received(renderer, nodes[-1]).work.alerts

    differ, *links = simulate(story())
    assert differ.text == f"nodes differ from n0, n1, n2 and {count - 4} more: n{odd} has torch 2.8 (not 2.9)"
    assert [f"cannot connect to node {blocked.node_name} at" in it.text for it in links] == [True] * 3
    assert (len(exchanges), min(exchanges.values()), max(exchanges.values())) == (count, 6, 9)
