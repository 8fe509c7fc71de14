"""The content of jobs' stores that outlives a round, in etcd.

    <prefix>/stores/<job uid>/<record>      one for each record of the namespace's journal (core/store/kv_journal.py)
    <prefix>/history/<job uid>/<record>     the history of the job is stored in the same way (kept_history.py)
    <prefix>/order/<name>/<lane>            stops late writes (etcd_order.py)

One leader writes at a time. Every write compares the leader's key, as for the records of jobs (etcd.py).
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping

from rendezvousd.backends.etcd import DEFAULT_PREFIX, OPERATIONS_MAX, LeaderKey, to_delete, to_put
from rendezvousd.backends.etcd_client import EtcdClient, prefix_end
from rendezvousd.backends.etcd_errors import EtcdClosed, EtcdCompacted, EtcdTrouble, EtcdUnknown
from rendezvousd.backends.etcd_order import OrderedWrites
from rendezvousd.common.model import JobUid

# Keys that are read at a time: as many as fit into PAGE_BYTES if all are as large as the largest so far. Values have at
# most half a megabyte, and large ones may follow small ones.
PAGE_MIN, PAGE_MAX, PAGE_BYTES = 16, 1024, 4 << 20


class EtcdStores:
    """The stores of all jobs. Each term needs a new object. While etcd is unavailable, a call waits and retries with
    bounded pauses. Each method except `load` raises NotLeader if another daemon leads."""

    records_max = OPERATIONS_MAX
    # etcd accepts requests of 1.5 MB by default. The largest item of a queue has 700 KB when it is remembered for a
    # retry.
    bytes_max = 1 << 20

    def __init__(
        self, client: EtcdClient, leader_key: LeaderKey, prefix: str = DEFAULT_PREFIX, name: str = "stores"
    ) -> None:
        """`name`: the part of the keys after the prefix."""
        self._client = client
        self._writes = OrderedWrites(client, leader_key, f"{prefix.rstrip('/')}/order/{name}/".encode())
        self._stores = f"{prefix.rstrip('/')}/{name}/".encode()

    async def load(self, job_uid: JobUid) -> dict[str, bytes]:
        """Return all records of a job's store, by name."""
        return await self._client.persist(lambda: self._read(self._base(job_uid)))

    async def load_all(self) -> dict[JobUid, dict[str, bytes]]:
        """Return the records of all jobs."""
        found: dict[JobUid, dict[str, bytes]] = {}
        for key, data in (await self._client.persist(lambda: self._read(self._stores))).items():
            job_uid, _, name = key.partition("/")
            found.setdefault(JobUid(job_uid), {})[name] = data
        return found

    async def write(self, job_uid: JobUid, records: Mapping[str, bytes | None]) -> None:
        """Write the records, and remove those that are None, all at once. Returns when this is durable. A call takes at
        most `records_max` records, with `bytes_max` in all or a single larger one."""
        base = self._base(job_uid)
        await self._writes.run(
            base,
            [
                to_delete(base + name.encode()) if data is None else to_put(base + name.encode(), data)
                for name, data in records.items()
            ],
        )

    async def drop(self, job_uid: JobUid) -> None:
        """Remove all records of a job's store."""
        base = self._base(job_uid)
        await self._writes.run(base, [to_delete(base, prefix_end(base))])

    async def sweep(self, keep: Iterable[JobUid]) -> None:
        """Remove the stores of all other jobs, which an earlier daemon did not remove."""
        kept = {self._base(job_uid) for job_uid in keep}
        start, end = self._stores, prefix_end(self._stores)
        while True:
            found = await self._client.persist(functools.partial(self._client.range, start, end, limit=1))
            if not found.kvs:
                return
            job_uid = found.kvs[0].key.removeprefix(self._stores).partition(b"/")[0]
            base = self._stores + job_uid + b"/"
            if base not in kept:
                await self._writes.run(base, [to_delete(base, prefix_end(base))])
            start = prefix_end(base)

    async def _read(self, base: bytes) -> dict[str, bytes]:
        """Return all records below this key. Raises EtcdError."""
        found: dict[str, bytes] = {}
        start, revision, limit, largest = base, 0, PAGE_MIN, 1
        while True:
            try:
                page = await self._client.range(start, prefix_end(base), limit=limit, revision=revision)
            except EtcdCompacted:  # many writes happened between two pages
                found, start, revision = {}, base, 0
                continue
            except EtcdUnknown as error:
                if limit == PAGE_MIN or isinstance(error, EtcdClosed):
                    raise
                limit = PAGE_MIN  # the answer may have been too large for the timeout
                continue
            revision = revision or page.header.revision
            found.update((kv.key.removeprefix(base).decode(), kv.value) for kv in page.kvs)
            if not page.more:
                return found
            start = page.kvs[-1].key + b"\0"
            largest = max(largest, *(kv.ByteSize() for kv in page.kvs))
            limit = min(max(PAGE_BYTES // largest, PAGE_MIN), PAGE_MAX, 4 * limit)

    def no_space(self) -> str:
        """Return that etcd is full, and the remedy. Empty: it is not known to be."""
        health = self._client.health
        return health.describe() if health.trouble is EtcdTrouble.OUT_OF_SPACE else ""

    def _base(self, job_uid: JobUid) -> bytes:
        return self._stores + job_uid.encode() + b"/"
