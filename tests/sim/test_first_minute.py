"""The check of the workers' path in jobs of any size: the engine, the messages, and the launcher's decisions."""

from __future__ import annotations

import asyncio
import itertools

import pytest

from rdzv.node.connection import convert as launcher
from rendezvousd.common.paths import GLOO, Path, Paths
from rendezvousd.core.model import JobSpec
from rendezvousd.rpc.render import Renderer
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import paths_pb
from tests.sim.test_engine import SimNode, engine_running
from tests.simloop import simulate


def paths_of(number):
    path = Path(library=GLOO, interface="eth0", address=f"10.0.{number >> 8}.{number & 255}", port=40000)
    return Paths(node_name=f"n{number}", key=f"{number:016}", paths=(path,))


async def first_round(engine, count, old=()):
    """Return the nodes of a new round. Those with a number in `old` report no paths."""
    nodes = [SimNode(engine, f"n{it}", spec=JobSpec(min_nodes=count, max_nodes=count)) for it in range(count)]
    for number, node in enumerate(nodes):
        node.paths = b"" if number in old else paths_pb(paths_of(number)).SerializeToString()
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
