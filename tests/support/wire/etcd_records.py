"""Jobs and their records in etcd, for tests."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass

from msgspec.structs import replace

from rendezvousd.backends.etcd import EtcdBackend, LeaderKey
from rendezvousd.backends.etcd_client import Access, EtcdClient, prefix_end
from rendezvousd.common.model import JobUid, RoundUid
from rendezvousd.core.events import NodeReported
from rendezvousd.core.identity.founding import found
from rendezvousd.core.job import Job
from rendezvousd.core.machine import step
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import NodeReport, NodeSpec, NodeUid, Offer, WorkerGroupStatus
from rendezvousd.etcd_pb import etcd_pb2 as pb
from tests.support.etcd import connected

LEADER = b"/rendezvousd/leader"


@dataclass(frozen=True)
class Reign:
    key: bytes
    revision: int


async def lead(client: EtcdClient) -> Reign:
    """Become the leader, even if another client leads."""
    await client.txn(pb.TxnRequest(success=[pb.RequestOp(delete_range=pb.DeleteRangeRequest(key=LEADER))]))
    answer = await client.txn(pb.TxnRequest(success=[pb.RequestOp(put=pb.PutRequest(key=LEADER, value=b"me"))]))
    return Reign(LEADER, answer.header.revision)


@contextlib.asynccontextmanager
async def leading(access: Access) -> AsyncIterator[tuple[EtcdClient, EtcdBackend]]:
    """Yield a client, and the backend of a new leader."""
    async with connected(access) as client:
        leader_key: LeaderKey = await lead(client)
        backend = EtcdBackend(client, leader_key)
        await backend.load(0.0)
        yield client, backend


async def stored(client: EtcdClient) -> dict[str, Job]:
    """Return the jobs that the next leader finds."""
    return {found.job.run_id: found.job for found in await EtcdBackend(client, await lead(client)).load(0.0)}


def job(run_id: str = "run", nodes: int = 1, **more: object) -> Job:
    """Return a job whose first round runs."""
    spec = JobSpec(min_nodes=nodes, max_nodes=nodes, max_restarts=3)
    made: Job | None = None
    for number in range(nodes):
        reported = node_report(number, spec)
        made = made if made is not None else found(run_id, reported, uid=JobUid(f"uid of {run_id}"), seed="s", now=0.0)
        made = step(made, NodeReported(reported), 0.0)
    assert made is not None
    assert made.running is not None
    return replace(made, **more)


def node_report(number: int, spec: JobSpec, worker_group: WorkerGroupStatus | None = None) -> NodeReport:
    uid = NodeUid(f"{number:032x}")
    offer = Offer(offer_id=f"{number:032x}", after=RoundUid(""), address=f"node{number}.cluster", port=40000)
    return NodeReport(
        uid=uid,
        name=f"node{number}",
        job_spec=spec,
        spec=NodeSpec(),
        offer=None if worker_group is not None else offer,
        worker_group=worker_group,
    )


async def keys(client: EtcdClient, prefix: bytes = b"/rendezvousd/jobs/") -> list[bytes]:
    return [kv.key for kv in (await client.range(prefix, prefix_end(prefix))).kvs]


async def put_of(client: EtcdClient, key: bytes) -> pb.KeyValue:
    """Return the key as it was first put, as soon as it exists."""
    async for events in client.watch(key, after=1):
        return events[0].kv
    raise AssertionError("unreachable")


async def gone(client: EtcdClient, kv: pb.KeyValue) -> None:
    async for events in client.watch(kv.key, after=kv.mod_revision):
        if events[-1].type == pb.Event.DELETE:
            return
