"""Election of one leader among the daemons on one etcd.

    async with election.term() as term:     # entered once elected
        ...                                 # cancelled when the term ends; raises NotLeader

A term ends when it is no longer certain that it continues: one time to live after *sending* the last renewal that etcd
confirmed. etcd elects another daemon only later, because it counts from the receipt. The clock used here includes the
time in which the machine is suspended.

A former leader must not answer nodes, so every answer follows this order: read, `term.check()`, answer. It must not
write either, so every write compares the key of the term (backends/etcd.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

from rendezvousd.backends.etcd import DEFAULT_PREFIX
from rendezvousd.backends.etcd_client import EtcdClient, pauses_s
from rendezvousd.backends.etcd_errors import EtcdCompacted, EtcdError, EtcdRefused, lease_ended
from rendezvousd.common import aio
from rendezvousd.common.clock import boottime
from rendezvousd.core.errors import NotLeader
from rendezvousd.etcd_pb import etcd_pb2 as pb

log = logging.getLogger("rendezvousd.election")

# Time until another daemon takes over from a dead leader, plus up to a second. This is etcd's minimum with its default
# settings.
TTL_S = 2
# Renewals in one time to live. The first may go to a member that does not answer, and then there is time for another.
RENEWALS = 3
# Time that is spent on ending a lease early. It only spares the other daemons the wait for its end.
RESIGN_S = 0.5
# Time from the end of a leader's lease to the first answer of the next leader. etcd checks twice a second for expired
# leases. A candidate is notified at once, or checks after a third of the time to live. Jobs are loaded in milliseconds.
CAMPAIGN_S = 1.0


def takeover_s(ttl_s: float) -> float:
    """Return the longest time without a leader after one has died, in seconds. It includes the time to live twice: if a
    member of etcd fails at the same moment, etcd's new leader restarts every lease."""
    return 2 * ttl_s + CAMPAIGN_S


class Term:
    """One period in which a daemon leads. Its writes compare `key` and `revision`."""

    def __init__(self, key: bytes, revision: int, lease: int, valid_until: float) -> None:
        self.key = key
        self.revision = revision  # at which the leader's key was created
        self.lease = lease
        self.valid_until = valid_until  # in seconds of `boottime`
        self.ended = ""  # the reason; empty while the term continues

    def check(self) -> None:
        """Return if this daemon certainly leads at this moment. Raises NotLeader."""
        if not self.ended and boottime() >= self.valid_until:
            self.ended = "etcd has not confirmed this daemon's leadership in time"
        if self.ended:
            raise NotLeader(self.ended)


class _Lease:
    """The etcd lease of a candidate or leader. The leader's key exists as long as its lease."""

    def __init__(self, number: int, valid_until: float) -> None:
        self.number = number
        self.valid_until = valid_until


class Election:
    """One candidate in the election of a leader. `address` is what other daemons send to nodes while this one leads."""

    def __init__(self, client: EtcdClient, *, address: str, prefix: str = DEFAULT_PREFIX, ttl_s: int = TTL_S) -> None:
        self._client = client
        self._key = f"{prefix.rstrip('/')}/leader".encode()
        self._address = address
        self._ttl_s = ttl_s
        self._renewal_s = ttl_s / RENEWALS
        self._lease: _Lease | None = None
        self.leader = ""  # address of the leader, as last seen; empty: none, or unknown

    @contextlib.asynccontextmanager
    async def term(self) -> AsyncIterator[Term]:
        """Campaign until elected, then lead in this scope. Raises NotLeader when the term has ended.

        A daemon that is not elected waits here, even while etcd is unreachable.
        """
        try:
            term = await self._win()
            log.info("leads now", extra={"revision": term.revision})
            async with aio.TaskGroup() as group:
                renewing = group.create_task(self._renew_for_ever(term))
                try:
                    yield term
                finally:
                    term.ended = term.ended or "this term has ended"
                    renewing.cancel()
        except aio.BaseExceptionGroup as errors:  # raise what the task group's exception contains
            _, others = errors.split(NotLeader)
            raise first_error(others or errors) from None
        finally:
            self.leader = "" if self.leader == self._address else self.leader
            await self._resign()

    # ------------------------------------------------------------------------------------------------ campaign

    async def _win(self) -> Term:
        pauses = pauses_s()
        while True:
            try:
                term = await self._attempt()
            except EtcdError as error:
                if not error.passing:
                    raise
                await asyncio.sleep(next(pauses))
            else:
                if term is not None:
                    return term
                pauses = pauses_s()

    async def _attempt(self) -> Term | None:
        """Try to become the leader. If there is one, wait a while for its end and return None. Raises EtcdError."""
        lease = await self._live_lease()
        seen = await self._client.range(self._key)
        if not seen.kvs:
            self.leader = ""
            return await self._take(lease)
        leader = seen.kvs[0]
        if leader.lease == lease.number:  # an earlier attempt succeeded, but its answer was lost
            return self._begin(leader.create_revision, lease)
        address = leader.value.decode(errors="replace")
        if address != self.leader:
            log.info("stands by: the daemon at %s leads", address)
        self.leader = address
        await self._until_gone(seen.header.revision)
        return None

    async def _live_lease(self) -> _Lease:
        sent_at = boottime()
        if self._lease is not None:
            left_s = await self._client.keep_alive(self._lease.number)
            if left_s > 0:
                self._lease.valid_until = sent_at + left_s
                return self._lease
        sent_at = boottime()
        number, left_s = await self._client.grant(self._ttl_s)
        self._lease = _Lease(number, sent_at + left_s)
        return self._lease

    async def _take(self, lease: _Lease) -> Term | None:
        request = pb.TxnRequest(
            compare=[pb.Compare(result=pb.Compare.EQUAL, target=pb.Compare.CREATE, key=self._key, create_revision=0)],
            success=[pb.RequestOp(put=pb.PutRequest(key=self._key, value=self._address.encode(), lease=lease.number))],
        )
        try:
            answer = await self._client.txn(request)
        except EtcdRefused as refusal:
            if not lease_ended(refusal):
                raise
            self._lease = None  # it expired, perhaps while this process was stopped
            return None
        return self._begin(answer.header.revision, lease) if answer.succeeded else None

    def _begin(self, revision: int, lease: _Lease) -> Term:
        self.leader = self._address
        return Term(self._key, revision, lease.number, lease.valid_until)

    async def _until_gone(self, revision: int) -> None:
        """Wait until the leader's key may be gone, or until this daemon's own lease must be renewed.

        A watch on a stopped member reports nothing for many seconds, so the key is read again after each wait.
        """
        with contextlib.suppress(TimeoutError, EtcdCompacted):
            async with (
                aio.timeout(self._renewal_s),
                contextlib.aclosing(self._client.watch(self._key, after=revision)) as changes,
            ):
                async for events in changes:
                    if any(event.type == pb.Event.DELETE for event in events):
                        return

    # ---------------------------------------------------------------------------------------------------- lead

    async def _renew_for_ever(self, term: Term) -> None:
        """Raises NotLeader when the term has ended."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with aio.timeout(max(0.0, term.valid_until - boottime())):
                    await self._renew(term)
                    await asyncio.sleep(self._renewal_s)
            term.check()

    async def _renew(self, term: Term) -> None:
        """Renew the term once. Retry while etcd is in trouble. Raises NotLeader if another daemon leads."""
        for pause_s in pauses_s():
            sent_at = boottime()
            try:
                # A member that is cut off from the others may still answer this call,
                left_s = await self._client.keep_alive(term.lease, timeout_s=self._renewal_s)
                # but not this one.
                leader = await self._client.range(self._key, timeout_s=self._renewal_s)
            except EtcdError as error:
                if not error.passing:
                    raise
                await asyncio.sleep(pause_s)
                continue
            if left_s == 0:
                term.ended = "this daemon's lease has ended"
            elif not leader.kvs or leader.kvs[0].create_revision != term.revision:
                term.ended = "the leader's key is no longer this daemon's"
            term.check()
            term.valid_until = max(term.valid_until, sent_at + left_s)
            return

    async def _resign(self) -> None:
        """End the lease, so that the other daemons need not wait for its end."""
        lease, self._lease = self._lease, None
        if lease is not None:
            with contextlib.suppress(EtcdError, TimeoutError):
                async with aio.timeout(RESIGN_S):
                    await self._client.revoke(lease.number)


def first_error(group: aio.BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first exception that is not a group."""
    error: BaseException = group
    while isinstance(error, aio.BaseExceptionGroup):
        error = error.exceptions[0]
    return error
