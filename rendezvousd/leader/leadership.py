"""What a daemon does while it leads.

A term is one period of leadership. With the memory backend a daemon has one term, with etcd one for each time that it
leads. The engine, the streams of nodes and the content of the store belong to a term and end with it.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from rendezvousd import aio
from rendezvousd.backends.base import Shared, Stores
from rendezvousd.backends.etcd import EtcdBackend
from rendezvousd.backends.etcd_client import Access, EtcdClient, Secrets
from rendezvousd.backends.etcd_store import EtcdStores
from rendezvousd.backends.memory import MemoryBackend
from rendezvousd.config.load import Address, Config, ConfigError, EtcdOptions
from rendezvousd.config.tls_files import ca_warning
from rendezvousd.core.errors import NotLeader
from rendezvousd.core.lease_math import leader_overlap_s
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.cordons import RECORDS, Cordons
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.leader.election import Election, takeover_s
from rendezvousd.leader.kept_history import KeptHistories
from rendezvousd.rpc.join import RendezvousStreams
from rendezvousd.rpc.server import Health
from rendezvousd.rpc.store import StoreService
from rendezvousd.text_files import read_ascii, read_text

log = logging.getLogger("rendezvousd.leadership")

WILDCARDS = ("::", "0.0.0.0")
CLOSING = "the daemon is shutting down"


@dataclass(frozen=True, slots=True)
class Services:
    """The parts of a daemon that outlive a term."""

    leader_gate: LeaderGate
    streams: RendezvousStreams
    store: StoreService
    health: Health
    leads: Callable[[], None] = lambda: None  # called when this daemon starts to serve as one of several
    on_etcd_call: Callable[[str, str, float], None] = lambda *_: None  # see EtcdClient


async def serve_terms(config: Config, services: Services, address: str) -> None:
    """Serve one term after the other until cancelled. `address` is where other daemons send nodes while this one
    leads."""
    if config.backend == "memory":
        async with _serving(services, Engine(MemoryBackend(), config.timing, config.limits), None) as engine:
            await engine.run()
    else:
        await _serve_elected(config, services, address)


async def _serve_elected(config: Config, services: Services, address: str) -> None:
    etcd = config.etcd
    client = EtcdClient(access(etcd), services.on_etcd_call)
    try:
        election = Election(client, address=address, prefix=etcd.prefix, ttl_s=etcd.leader_ttl_s)
        services.leader_gate.share(shared_id(config), lambda: election.leader, client.health.describe)
        while True:
            services.leader_gate.close("no daemon leads yet")
            # Each term has its own task, because a task group whose task fails at its end leaves `cancelling()` above 0
            # before Python 3.13. That would look like the end of the daemon.
            term = asyncio.create_task(_serve_term(config, services, client, election))
            try:
                await term
            except NotLeader as reason:
                log.warning("no longer leads: %s", reason)
                # the end of the term has hidden a cancellation at the same moment
                if aio.is_cancelling():
                    raise asyncio.CancelledError from reason
    finally:
        await client.close()


async def _serve_term(config: Config, services: Services, client: EtcdClient, election: Election) -> None:
    """Wait until this daemon is elected, and serve until the term ends. Raises NotLeader."""
    etcd = config.etcd
    async with election.term() as term:
        backend = EtcdBackend(client, term, etcd.prefix)
        shared = Shared(
            daemon_id=shared_id(config),
            takeover_s=takeover_s(etcd.leader_ttl_s),
            check_lead=term.check,
            trouble=client.health.describe,
            revision=lambda: client.revision,
        )
        engine = Engine(backend, config.timing, config.limits, shared)
        stores = EtcdStores(client, term, etcd.prefix)
        histories = KeptHistories(engine.history, EtcdStores(client, term, etcd.prefix, "history"))
        now = engine.now()
        found = await backend.load(now, leader_overlap_s(etcd.leader_ttl_s))
        # an unreadable record does not show which store and history belong to its job
        uids = None if backend.unreadable else [stored.job.uid for stored in found]
        if uids is not None:
            await stores.sweep([*uids, RECORDS])
        await histories.load(stored.job for stored in found)
        for run_id, problem in backend.unreadable.items():
            engine.set_aside(run_id, problem)
        for stored in found:
            engine.take_over(stored.job, stored.revision, now)
        engine.cordons = Cordons(stores, EtcdStores(client, term, etcd.prefix, "formats"))
        await engine.cordons.load()
        term.check()
        async with histories.kept(uids), _serving(services, engine, stores):
            services.leads()
            await engine.run()


@asynccontextmanager
async def _serving(services: Services, engine: Engine, stores: Stores | None) -> AsyncIterator[Engine]:
    """Serve nodes in this scope."""
    why = CLOSING
    services.store.open(stores)
    engine.add_keeper(services.store)
    services.leader_gate.open(engine)
    await services.health.set(serving=True)
    try:
        yield engine
    except BaseException:  # mostly a cancellation, also when the term itself ends
        try:
            engine.check_lead()
        except NotLeader as reason:
            why = f"this daemon no longer leads: {reason}"
        raise
    finally:
        services.leader_gate.close(why)
        services.store.close(NotLeader(why))
        await services.health.set(serving=False)
        await services.streams.end_all(why)


def access(etcd: EtcdOptions) -> Access:
    """Return how to connect to etcd. Raises ConfigError if a file cannot be read."""

    def read(path: str) -> bytes | None:
        return read_ascii(path).encode() if path else None

    def secrets() -> Secrets:
        return Secrets(
            ca=read(etcd.ca),
            cert=read(etcd.cert),
            key=read(etcd.key),
            password=read_text(etcd.password_file).strip() if etcd.password_file else "",
        )

    try:
        secrets()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"cannot read the files for etcd: {error}") from error
    if etcd.cert and (warning := ca_warning(etcd.cert)):
        log.warning("%s", warning)
    return Access(endpoints=etcd.endpoints, tls=bool(etcd.ca or etcd.cert), user=etcd.user, secrets=secrets)


def shared_id(config: Config) -> str:
    """Return the daemon_id that all daemons on one etcd prefix share. Nodes treat them as one daemon."""
    return "etcd-" + hashlib.blake2b(config.etcd.prefix.encode(), digest_size=6).hexdigest()


def advertised(config: Config, bound: list[Address]) -> str:
    """Return the address at which nodes reach this daemon, as far as it can be derived."""
    first = bound[0]
    if config.advertise:
        return config.advertise
    host = socket.gethostname() if first.host in WILDCARDS else first.host
    return str(Address(host, first.port))
