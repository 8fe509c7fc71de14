"""etcd as the arbiter. A daemon that moves adds these keys to those of backends/etcd.py:

<prefix>/hint     its address (hints.py), which disappears with its term
<prefix>/ended    all that is left of an ended job, until its own lease expires
<prefix>/last     its last hint without the address, with the same lease
<prefix>/calls/   of nodes that cannot reach it (hints.py), until it has read them
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import math
from collections.abc import AsyncIterator, Callable
from typing import Any

from rendezvousd.backends.etcd import BYTES_MAX, EtcdBackend, deposed, leads, to_delete
from rendezvousd.backends.etcd_client import Access, EtcdClient, Secrets, prefix_end
from rendezvousd.backends.etcd_store import EtcdStores
from rendezvousd.common.hints import Hint
from rendezvousd.common.text_files import read_text
from rendezvousd.common.tls_files import ca_warning
from rendezvousd.config.load import ConfigError, EtcdOptions
from rendezvousd.core.membership.lease_math import leader_overlap_s
from rendezvousd.etcd_pb import etcd_pb2 as pb
from rendezvousd.leader.arbiter import STORES, Storage
from rendezvousd.leader.election import Election, Term, takeover_s

log = logging.getLogger("rendezvousd.leadership")


class EtcdArbiter:
    """See Arbiter."""

    def __init__(self, etcd: EtcdOptions, address: str, on_call: Callable[[str, str, float], None]) -> None:
        self._prefix = etcd.prefix
        self._client = EtcdClient(access(etcd), on_call)
        self._election = Election(self._client, address=address, prefix=etcd.prefix, ttl_s=etcd.leader_ttl_s)
        self.daemon_id = "etcd-" + hashlib.blake2b(etcd.prefix.encode(), digest_size=6).hexdigest()
        self.ttl_s: float = etcd.leader_ttl_s
        self.takeover_s, self.overlap_s = takeover_s(self.ttl_s), leader_overlap_s(self.ttl_s)

    @contextlib.asynccontextmanager
    async def term(self) -> AsyncIterator[Storage]:
        async with self._election.term() as term:
            yield _EtcdStorage(self._client, term, self._prefix)

    def leader(self) -> str:
        return self._election.leader

    def trouble(self) -> str:
        return self._client.health.describe()

    def revision(self) -> int:
        return self._client.revision

    async def close(self) -> None:
        await self._client.close()


class _EtcdStorage:
    def __init__(self, client: EtcdClient, term: Term, prefix: str) -> None:
        self._client, self._term, self._prefix = client, term, prefix
        self.backend = EtcdBackend(client, term, prefix)
        self.check = term.check
        self._hint = Hint()

    def stores(self, name: str) -> EtcdStores:
        return EtcdStores(self._client, self._term, self._prefix, name)

    async def publish(self, hint: Hint) -> None:
        self._hint = hint
        await self._run([self._put("hint", str(hint).encode(), self._term.lease)])

    async def take_calls(self) -> list[str]:
        base = self._key("calls/")
        found = await self._client.persist(lambda: self._client.range(base, prefix_end(base)))
        if found.kvs:
            await self._run([to_delete(base, prefix_end(base))])
        return [kv.key.removeprefix(base).decode(errors="replace") for kv in found.kvs]

    async def retire(self, outcome: bytes, kept_s: float) -> None:
        bases = [self._key(f"{name}/") for name in ("jobs", "order", "calls", *STORES)]
        operations = [to_delete(base, prefix_end(base)) for base in bases]
        if 0 < len(outcome) <= BYTES_MAX:
            lease, _ = await self._client.persist(lambda: self._client.grant(math.ceil(max(kept_s, 1.0))))
            last = str(self._hint.vacated(0)).encode()
            operations += [self._put("ended", outcome, lease), self._put("last", last, lease)]
        # without the leader's key, no late write of this term brings a record back
        await self._run([*operations, to_delete(self._key("hint")), to_delete(self._term.key)])

    async def outcome(self) -> tuple[bytes, float] | None:
        found = await self._client.persist(lambda: self._client.range(self._key("ended")))
        if not found.kvs:
            return None
        return found.kvs[0].value, await self._client.persist(lambda: self._client.lease_age_s(found.kvs[0].lease))

    async def drop_outcome(self) -> None:
        await self._run([to_delete(self._key("ended")), to_delete(self._key("last"))])

    async def _run(self, operations: list[Any]) -> None:
        request = pb.TxnRequest(compare=[leads(self._term)], success=operations)
        if not (await self._client.persist(lambda: self._client.txn(request))).succeeded:
            raise deposed()

    def _put(self, name: str, value: bytes, lease: int) -> pb.RequestOp:
        return pb.RequestOp(put=pb.PutRequest(key=self._key(name), value=value, lease=lease))

    def _key(self, name: str) -> bytes:
        return f"{self._prefix.rstrip('/')}/{name}".encode()


def access(etcd: EtcdOptions) -> Access:
    """Return how to connect to etcd. Raises ConfigError if a file cannot be read."""

    def read(path: str) -> bytes | None:
        return read_text(path).encode() if path else None

    def secrets() -> Secrets:
        return Secrets(
            ca=read(etcd.ca),
            cert=read(etcd.cert),
            key=read(etcd.key),
            password=read_text(etcd.password_file).strip() if etcd.password_file else "",
        )

    try:
        secrets()
    except OSError as error:
        raise ConfigError(f"cannot read the files for etcd: {error}") from error
    if etcd.cert and (warning := ca_warning(etcd.cert)):
        log.warning("%s", warning)
    return Access(endpoints=etcd.endpoints, tls=bool(etcd.ca or etcd.cert), user=etcd.user, secrets=secrets)
