"""Keeps the writes of one leader in order.

An attempt that timed out can still commit, after its retry and after later writes. So each transaction also writes a
lane key, and runs only if this key has not changed since the attempt was sent. Any later write stops a late attempt.

Jobs share a fixed number of lanes, because a key that is removed with its job could not stop anything.
"""

from __future__ import annotations

import asyncio
import secrets
import zlib
from typing import Any

from rendezvousd.backends.etcd import LeaderKey, deposed, leads, to_put
from rendezvousd.backends.etcd_client import EtcdClient
from rendezvousd.etcd_pb import etcd_pb2 as pb

LANES = 64  # writes at a time


class OrderedWrites:
    """Each term needs a new object."""

    def __init__(self, client: EtcdClient, leader_key: LeaderKey, prefix: bytes) -> None:
        self._client = client
        self._leader_key = leader_key
        self._prefix = prefix
        self._locks = [asyncio.Lock() for _ in range(LANES)]
        self._revision = leader_key.revision  # the newest that is known

    async def run(self, owner: bytes, operations: list[Any]) -> None:
        """Run the operations at once. No earlier write of this owner takes effect after them. Raises NotLeader.

        Rule "Write order": A write of a store, a history or a cordon takes effect only if no later one has.
        Why: A request that timed out can still commit.
        Checked in tests/daemon/wire/test_etcd_trouble.py.
        """
        lane = zlib.crc32(owner) % LANES
        key, writer = b"%s%d" % (self._prefix, lane), secrets.token_hex(8).encode()
        async with self._locks[lane]:
            while not await self._try(key, writer, operations):
                pass

    async def _try(self, key: bytes, writer: bytes, operations: list[Any]) -> bool:
        """Return whether the operations have run. False: a write whose caller had given up came first."""
        unchanged = pb.Compare(result=pb.Compare.LESS, target=pb.Compare.MOD, key=key, mod_revision=self._revision + 1)
        request = pb.TxnRequest(
            compare=[leads(self._leader_key), unchanged],
            success=[to_put(key, writer), *operations],
            failure=[pb.RequestOp(range=pb.RangeRequest(key=it)) for it in (self._leader_key.key, key)],
        )
        answer = await self._client.persist(lambda: self._client.txn(request))
        self._revision = max(self._revision, answer.header.revision)
        if answer.succeeded:
            return True
        leader, lane = (response.range.kvs for response in answer.responses)
        if not leader or leader[0].create_revision != self._leader_key.revision:
            raise deposed()
        return lane[0].value == writer  # an earlier attempt succeeded, but its reply was lost
