"""What a daemon does while it leads.

A term is one period of leadership. With the local or the memory backend a daemon has one term, with an arbiter one for
each time that it leads. The engine, the streams of nodes and the content of the store belong to a term and end with it.
"""

from __future__ import annotations

import asyncio
import logging
import re
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass

from rendezvousd.backends.base import Shared, Stores
from rendezvousd.backends.memory import MemoryBackend
from rendezvousd.common import aio
from rendezvousd.config.load import Address, Config
from rendezvousd.core.errors import NotLeader
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.cordons import RECORDS, Cordons
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.leader.arbiter import Arbiter
from rendezvousd.leader.etcd_arbiter import EtcdArbiter
from rendezvousd.leader.folder_arbiter import FolderArbiter
from rendezvousd.leader.kept_accounts import KeptAccounts
from rendezvousd.leader.kept_history import KeptHistories
from rendezvousd.leader.local_term import LocalTerm
from rendezvousd.leader.tenure import START_S, HandOver, Tenure
from rendezvousd.rpc.health import HealthService
from rendezvousd.rpc.join import RendezvousStreams
from rendezvousd.rpc.store import StoreService

log = logging.getLogger("rendezvousd.leadership")

WILDCARDS = ("::", "0.0.0.0")
CLOSING = "the daemon is shutting down"


@dataclass(frozen=True, slots=True)
class Services:
    """The parts of a daemon that outlive a term."""

    leader_gate: LeaderGate
    streams: RendezvousStreams
    store: StoreService
    health: HealthService
    leads: Callable[[], None] = lambda: None  # called when a daemon with stored state starts to serve
    on_etcd_call: Callable[[str, str, float], None] = lambda *_: None  # see EtcdClient
    state_folder: str = ""  # of the local backend


async def serve_terms(config: Config, services: Services, address: str) -> None:
    """Serve one term after the other until cancelled. `address` is where other daemons send nodes while this one
    leads."""
    if config.backend == "memory":
        async with _serving(services, Engine(MemoryBackend(), config.timing, config.limits), None) as engine:
            await engine.run()
    elif config.backend == "local":
        engine = Engine(MemoryBackend(), config.timing, config.limits)
        term = LocalTerm(services.state_folder, engine, services.leader_gate)
        async with term.kept(), _serving(services, engine, term.stores):
            services.leads()
            await engine.run()
    elif config.backend == "etcd":
        await serve_elected(config, services, EtcdArbiter(config.etcd, address, services.on_etcd_call), address)
    else:
        await serve_elected(config, services, await FolderArbiter.open(config, services.leader_gate.close), address)


async def serve_elected(config: Config, services: Services, arbiter: Arbiter, address: str) -> None:
    """Serve whenever the arbiter lets this daemon lead, until cancelled."""
    try:
        services.leader_gate.share(arbiter.daemon_id, arbiter.leader, arbiter.trouble)
        while True:
            services.leader_gate.close("no daemon leads yet")
            # Each term has its own task, because a task group whose task fails at its end leaves `cancelling()` above 0
            # before Python 3.13. That would look like the end of the daemon.
            term = asyncio.create_task(_serve_term(config, services, arbiter, address))
            try:
                await term
            except NotLeader as reason:
                is_planned = isinstance(reason, HandOver) and reason.is_planned
                log.log(logging.INFO if is_planned else logging.WARNING, "no longer leads: %s", reason)
                # the end of the term has hidden a cancellation at the same moment
                if aio.is_cancelling():
                    raise asyncio.CancelledError from reason
                if isinstance(reason, HandOver):
                    services.leader_gate.close(str(reason))
                    await asyncio.sleep(reason.pause_s)
    finally:
        await arbiter.close()


async def _serve_term(config: Config, services: Services, arbiter: Arbiter, address: str) -> None:
    """Wait until this daemon is elected, and serve until the term ends. Raises NotLeader."""
    async with arbiter.term() as storage:
        shared = Shared(
            daemon_id=arbiter.daemon_id,
            takeover_s=arbiter.takeover_s + START_S * config.moves,
            check_lead=storage.check,
            trouble=arbiter.trouble,
            revision=arbiter.revision,
        )
        backend, stores = storage.backend, storage.stores("stores")
        engine = Engine(backend, config.timing, config.limits, shared)
        histories = KeptHistories(engine.history, storage.stores("history"), storage.stores("timelines"))
        tenure = Tenure(config, engine, storage, arbiter.ttl_s, address)
        now = engine.now()
        found = await tenure.begin(await backend.load(now, arbiter.overlap_s))
        # an unreadable record does not show which store and history belong to its job
        uids = None if backend.unreadable else [stored.job.uid for stored in found]
        if uids is not None:
            await stores.sweep([*uids, RECORDS])
        await histories.load(stored.job for stored in found)
        for run_id, problem in backend.unreadable.items():
            engine.set_aside(run_id, problem)
        for stored in found:
            engine.take_over(stored.job, stored.revision, now)
        engine.cordons = Cordons(stores, storage.stores("formats"))
        await engine.cordons.load()
        storage.check()
        accounts = KeptAccounts(services.leader_gate.accounts, storage.stores("accounts"))
        # A daemon that moves leaves nothing of its job behind.
        keeping_accounts = nullcontext() if config.moves else accounts.kept()
        async with tenure.kept(), histories.kept(uids), keeping_accounts, _serving(services, engine, stores):
            services.leads()
            await tenure.serve()


@asynccontextmanager
async def _serving(services: Services, engine: Engine, stores: Stores | None) -> AsyncIterator[Engine]:
    """Serve nodes in this scope."""
    why = CLOSING
    services.store.open(stores)
    engine.add_keeper(services.store)
    services.leader_gate.open(engine)
    services.health.set(serving=True)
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
        services.health.set(serving=False)
        await services.streams.end_all(why)


def advertised(config: Config, bound: list[Address]) -> str:
    """Return the address at which nodes reach this daemon, as far as it can be derived."""
    first = bound[0]
    if config.advertise:
        return re.sub(r":0$", f":{first.port}", config.advertise)
    host = socket.gethostname() if first.host in WILDCARDS else first.host
    return str(Address(host, first.port))
