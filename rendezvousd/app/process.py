"""The daemon process: its parts, its start and its end."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import resource
import shlex
import signal
import socket
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import grpc

import rendezvousd
from rendezvousd.app.ended_jobs import EndedJobs
from rendezvousd.app.event_command import sending_events
from rendezvousd.app.event_log import logging_events
from rendezvousd.app.garbage import keep_collector_away
from rendezvousd.app.hosted import bootstrap_store, end_log, no_longer_needed, starts
from rendezvousd.app.recording import recording
from rendezvousd.app.service_manager import READY, STOPPING, notify
from rendezvousd.app.traces import tracing
from rendezvousd.common import aio
from rendezvousd.common.accounts import Accounts
from rendezvousd.common.addresses import is_ours
from rendezvousd.common.extras import install_command
from rendezvousd.common.token_file import state_folder
from rendezvousd.common.token_lines import digest_in
from rendezvousd.config.encryption import key_problem, plain_text_line
from rendezvousd.config.load import Address, CannotListen, Config, ConfigError, is_local
from rendezvousd.core.settings import Limits
from rendezvousd.core.store.kv import KvLimits
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.leader.leadership import WILDCARDS, Services, advertised, serve_terms
from rendezvousd.rpc import shared_port
from rendezvousd.rpc.admission import Admission, Shares
from rendezvousd.rpc.call_times import CallTimes
from rendezvousd.rpc.callers import BLIND, UNMAPPED, Callers, shows_all_users, shows_users
from rendezvousd.rpc.daemon_info import DaemonInfoService
from rendezvousd.rpc.events import EventStreams
from rendezvousd.rpc.health import HealthService
from rendezvousd.rpc.join import RendezvousStreams
from rendezvousd.rpc.logs import LogCalls
from rendezvousd.rpc.operator import OperatorService
from rendezvousd.rpc.other_daemon import describe_listener
from rendezvousd.rpc.own_jobs import OwnJobs
from rendezvousd.rpc.permissions import LocalOperators, Permissions
from rendezvousd.rpc.profiles import ProfileCalls
from rendezvousd.rpc.reflection import add_reflection
from rendezvousd.rpc.server import handlers, server_options
from rendezvousd.rpc.store import StoreService
from rendezvousd.rpc.tls import ServerCertificate
from rendezvousd.rpc.tokens import Tokens, owner

if TYPE_CHECKING:
    from rendezvousd.http.metrics import Metrics

log = logging.getLogger("rendezvousd.app")

# Time for calls in progress when the daemon ends. Streams have been ended before.
STOP_GRACE_S = 0.3
# Each node needs a file descriptor for its connection. Fewer than this many cause a warning.
DESCRIPTORS_WANTED = 4096
OWN_FILES = 400  # files that stay free for etcd, the event log and the page when connections have taken all others
CONNECTIONS_MAX = 2**31 - 1


async def serve(config: Config) -> None:
    """Serve until SIGTERM or SIGINT. SIGHUP lets it read its tokens again. Signals that were ignored at the start stay
    ignored. Raises ConfigError if an address cannot be listened on."""
    connections = raise_descriptor_limit()
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    tokens = _tokens(config)
    handlers = {signal.SIGTERM: stop.set, signal.SIGINT: stop.set, signal.SIGHUP: lambda: _hang_up(tokens)}
    for number, handler in handlers.items():
        if signal.getsignal(number) is signal.SIG_IGN:
            continue  # set by nohup, or by a launcher that started its own daemon
        loop.add_signal_handler(number, handler)
    if config.control_fd is not None and not await starts(config.control_fd):
        return
    async with running(config, tokens, connections, stop.set) as addresses:
        announce(config, addresses)
        if config.control_fd is None:  # otherwise the service is the launcher
            notify(READY)
        await stop.wait()
        log.info("stopping")
        if config.control_fd is None:
            notify(STOPPING)
    if config.control_fd is not None:
        end_log()


def _hang_up(tokens: Tokens | None) -> None:
    log.info("got SIGHUP: the daemon continues, and reads its files again")
    if tokens is not None:
        tokens.reread()


@contextlib.asynccontextmanager
async def running(
    config: Config, tokens: Tokens | None, connections: int, not_needed: Callable[[], None]
) -> AsyncIterator[list[Address]]:
    """Run a daemon in this scope. Yields the addresses that it listens on. `tokens`: None: calls need none.
    `connections`: the most at a time. `not_needed` is called when a daemon with --control-fd can end."""
    leader_gate = LeaderGate(Accounts(config.account_s))
    health = HealthService()
    serves = asyncio.Event()
    shares = Shares(config.limits, () if tokens is None else tokens)
    streams = RendezvousStreams(leader_gate, config.hosting, shares)
    store = StoreService(leader_gate, _store_limits(config.limits))
    metrics = _metrics(config, leader_gate, streams)
    permissions = None if tokens is None else Permissions(tokens)
    interceptors: list[Any] = [Admission(shares, permissions)]
    if metrics is not None:
        interceptors = [Admission(shares, permissions, metrics.count_refusal), CallTimes(metrics.rpc.observe)]
    about = DaemonInfoService(leader_gate, config.backend, config.hosting, shares.refused_nodes)
    callers = None if tokens is not None or config.insecure else _callers(config)
    interceptors += [permissions] if permissions is not None else _without_tokens(config, callers, leader_gate)
    server = grpc.aio.server(interceptors=interceptors, options=server_options(config.limits, connections))
    server.add_generic_rpc_handlers(
        (
            *handlers(
                streams,
                OperatorService(leader_gate),
                about,
                EventStreams(leader_gate),
                EndedJobs(leader_gate).claim_report,
                LogCalls(leader_gate),
                ProfileCalls(leader_gate),
            ),
            store.handler(),
        )
    )
    health.add_to(server)
    add_reflection(server)
    tls = ServerCertificate(config.tls_cert, config.tls_key, config.tls_client_ca) if config.tls_cert else None
    forwarding = contextlib.AsyncExitStack()
    addresses = await _open_ports(server, config, tls and tls.credentials(), leader_gate, connections, forwarding)
    if callers is not None:
        callers.listens_at(addresses)
    leads = serves.set if config.backend == "local" else partial(_print_state, "serves", config, addresses)
    services = Services(leader_gate, streams, store, health, leads, state_folder=_state_folder(addresses[0]))
    if metrics is not None:
        services = replace(services, on_etcd_call=metrics.etcd.observe)
    await server.start()
    try:
        async with (
            _serving_http(
                config, leader_gate, metrics, tokens if callers is None else callers.for_another_server(), tls
            ),
            logging_events(config.event_log, leader_gate),
            sending_events(config.on_event, leader_gate),
            tracing(os.environ, leader_gate),
            recording(config, leader_gate),
            aio.TaskGroup() as group,
        ):
            tasks = [
                group.create_task(serve_terms(config, services, advertised(config, addresses))),
                group.create_task(keep_collector_away(streams)),
            ]
            tasks += [] if tls is None else [group.create_task(tls.follow())]
            tasks += [] if permissions is None else [group.create_task(permissions.end_refused_calls())]
            if config.control_fd is not None:
                needed = group.create_task(no_longer_needed(config.control_fd, leader_gate, streams))
                needed.add_done_callback(lambda _: not_needed())
                tasks.append(needed)
            try:
                if config.backend == "local":  # no other daemon can lead, so ready means that this one serves
                    await serves.wait()
                yield addresses
            finally:
                for task in tasks:
                    task.cancel()  # the end of a daemon does not make any node lost
    finally:
        await server.stop(STOP_GRACE_S)
        await forwarding.aclose()


def _state_folder(address: Address) -> str:
    """Return the folder of the local backend. Daemons on hosts with one home, or on one host, have different ones."""
    is_usual = address.host in (*WILDCARDS, "127.0.0.1", "localhost")  # --secure must not change the folder
    name = "_".join([socket.gethostname(), *([] if is_usual else [address.host]), str(address.port)])
    return str(state_folder(os.environ).absolute() / "daemons" / name.replace("/", "-"))


def _tokens(config: Config) -> Tokens | None:
    """Return the tokens that calls must have. None: calls need none. Raises ConfigError."""
    if not config.token_file and not config.token:
        return None
    # a launcher that hosts this daemon has its job's token in the environment
    more = [owner("environment", config.token)] if config.token else []
    try:
        tokens = Tokens(config.token_file, more, one_job=bool(config.only_job), check=partial(key_problem, config))
    except OSError as error:
        raise ConfigError(f"--token-file={config.token_file}: {error.strerror}") from None
    except ValueError as error:
        raise ConfigError(f"--token-file={config.token_file}: {error}") from None
    if tokens.needs_client_ca and not config.tls_client_ca:
        raise ConfigError(f"--token-file={config.token_file} names certificates of clients: add --tls-client-ca")
    return tokens


def _without_tokens(config: Config, callers: Callers | None, leader_gate: LeaderGate) -> list[Any]:
    """Return the interceptors of a daemon that has no tokens."""
    if config.tls_client_ca:  # a certificate allows everything
        return []
    found: list[Any] = [LocalOperators()] if config.only_job else []
    return found if callers is None else [*found, OwnJobs(callers, leader_gate)]


def _callers(config: Config) -> Callers:
    """Return what finds the users of a server's connections. Warns if the kernel hides them."""
    knows_users = shows_users()
    if not knows_users:
        log.warning("%s; to prevent that, use a token", BLIND)
    elif not config.only_job and not shows_all_users():
        log.warning("%s; to prevent that, use a token", UNMAPPED)
    has_sidecars = bool(config.only_job and os.environ.get("KUBERNETES_SERVICE_HOST"))
    return Callers(has_sidecars=has_sidecars, knows_users=knows_users)


def _metrics(config: Config, leader_gate: LeaderGate, streams: RendezvousStreams) -> Metrics | None:
    """Return the metrics, or None without --http. Raises ConfigError."""
    if config.http is None:
        return None
    try:
        import aiohttp  # noqa: F401 -- a missing package is reported before the daemon serves

        from rendezvousd.http.metrics import Metrics
    except ImportError as error:
        text = f"--http needs the package {error.name}: {install_command('http')}"
        raise ConfigError(text) from None
    return Metrics(leader_gate, lambda: len(streams))


@contextlib.asynccontextmanager
async def _serving_http(
    config: Config,
    leader_gate: LeaderGate,
    metrics: Metrics | None,
    guard: Tokens | Callers | None,
    certificate: ServerCertificate | None,
) -> AsyncIterator[None]:
    """Serve the page, metrics and health checks in this scope, if they are wanted. Raises ConfigError."""
    if config.http is None or metrics is None:
        yield
        return
    from rendezvousd.http.server import serving

    tls = None if certificate is None or config.is_pinned else certificate.page_context()
    measuring = asyncio.create_task(metrics.measure_lag())
    try:
        async with serving(config.http, leader_gate, metrics, guard, tls) as address:
            scheme = "http" if tls is None else "https"
            print(f"page, metrics and health checks: {scheme}://{address}", flush=True)  # noqa: T201
            yield
    finally:
        measuring.cancel()


def _store_limits(limits: Limits) -> KvLimits:
    return KvLimits(
        key_bytes=limits.store_key_bytes,
        value_bytes=limits.store_value_bytes,
        keys=limits.store_keys,
        total_bytes=limits.store_bytes,
        write_rate=limits.store_write_rate,
    )


def announce(config: Config, addresses: list[Address]) -> None:
    """Print that the daemon answers calls, and write the bound addresses to the ready descriptor.

    With an arbiter, a daemon does not serve yet at this moment. It prints another line when it leads.
    """
    _print_state("serves" if config.backend in ("local", "memory") else "listens", config, addresses)
    if line := plain_text_line(config):
        print(line, flush=True)  # noqa: T201
    if config.ready_fd is not None:
        with os.fdopen(config.ready_fd, "w") as ready:
            ready.writelines(f"{address}\n" for address in addresses)


def _print_state(state: str, config: Config, addresses: list[Address]) -> None:
    where = ", ".join(str(address) for address in addresses)
    print(f"rendezvousd {rendezvousd.__version__} {state} on {where} ({config.backend})", flush=True)  # noqa: T201
    if config.secure:
        path = shlex.quote(str(config.token_file))
        print(f"clients need the token: export RENDEZVOUSD_TOKEN_FILE={path}", flush=True)  # noqa: T201
    elif not (config.listen or config.is_protected or config.insecure):
        has_probes = config.http is not None and not is_local(config.http.host)
        served = "is served, apart from the health checks" if has_probes else "can connect"
        print(f"only this machine {served}; --secure lets others in, with a token", flush=True)  # noqa: T201


def raise_descriptor_limit() -> int:
    """Raise the limit of open files to the hard limit. Return how many connections it allows."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    if hard != resource.RLIM_INFINITY and hard < DESCRIPTORS_WANTED:
        log.warning("only %d file descriptors are allowed (ulimit -Hn): at most this many nodes can connect", hard)
    return CONNECTIONS_MAX if hard == resource.RLIM_INFINITY else min(CONNECTIONS_MAX, max(hard // 2, hard - OWN_FILES))


async def _open_ports(
    server: grpc.aio.Server,
    config: Config,
    credentials: grpc.ServerCredentials | None,
    leader_gate: LeaderGate,
    connections: int,
    forwarding: contextlib.AsyncExitStack,
) -> list[Address]:
    """Listen, and return the addresses. A shared port is open until `forwarding` is closed. Raises CannotListen."""
    if not (config.share_port and config.only_job) or credentials is not None:
        return [_bind(server, address, credentials, config.token) for address in config.addresses]
    listeners = [_listen(address, config.token) for address in config.addresses]
    addresses = [Address(*listener.getsockname()[:2]) for listener in listeners]
    port = _bind(server, Address(shared_port.LOOPBACK, 0), None, config.token).port
    store = partial(bootstrap_store, leader_gate, config.only_job)
    limit = connections // shared_port.FILES
    await forwarding.enter_async_context(shared_port.forwarding(listeners, port, store, limit))
    return addresses


def _bind(server: grpc.aio.Server, address: Address, credentials: grpc.ServerCredentials | None, token: str) -> Address:
    """Let gRPC listen on the address. Raises CannotListen."""
    address = _usable(address, token)
    try:
        if credentials is None:
            port = server.add_insecure_port(str(address))
        else:
            port = server.add_secure_port(str(address), credentials)
    except RuntimeError as exc:
        raise CannotListen(f"cannot listen on {address}: {exc}") from exc
    return Address(address.host, port)


def _listen(address: Address, token: str) -> socket.socket:
    """Return a socket that listens on the address. Raises CannotListen."""
    address = _usable(address, token)
    try:
        return shared_port.listen(address.host, address.port)
    except OSError as exc:
        raise CannotListen(f"cannot listen on {address}: {exc.strerror}") from exc


def _usable(address: Address, token: str) -> Address:
    """Return the address, or all IPv4 addresses if the host is `::` and IPv6 is off. Raises CannotListen."""
    if address.host == "::" and not is_ours("::"):
        address = Address("0.0.0.0", address.port)
    _try_bind(address, token)  # gRPC does not report why it fails
    return address


def _try_bind(address: Address, token: str) -> None:
    try:
        infos = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except socket.gaierror as exc:
        raise CannotListen(f"cannot listen on {address}: {exc.strerror}") from exc
    family, kind, protocol, _, where = infos[0]
    with socket.socket(family, kind, protocol) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(where)
            probe.listen()  # on Linux, only this call detects a second listener
        except OSError as exc:
            hint = {
                errno.EADDRNOTAVAIL: "; this host does not have this address",
                errno.EACCES: "; ports below 1024 need privileges",
            }.get(exc.errno or 0, "")
            if exc.errno == errno.EADDRINUSE:
                token = "" if digest_in(token) else token  # it is never sent in plain text
                other = describe_listener(address.port, token) or "is another program running there?"
                hint = f"; {other}; choose another port with --listen"
            raise CannotListen(f"cannot listen on {address}: {os.strerror(exc.errno or 0)}{hint}") from exc
