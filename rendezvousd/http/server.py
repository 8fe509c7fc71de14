"""The HTTP server of the page, metrics and health checks. All of it is read-only."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, TypeVar

from aiohttp import web

from rendezvousd.common import aio
from rendezvousd.common.accounts import LISTED_MAX, Account
from rendezvousd.common.explanations import not_yours
from rendezvousd.common.hints import job_tag
from rendezvousd.config.load import Address, CannotListen
from rendezvousd.core.errors import Forbidden, NoSuchJob, NotLeader, Refusal
from rendezvousd.core.identity.users import Caller
from rendezvousd.core.job import Job
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.history import Recorded
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.http import rounds, shown
from rendezvousd.http.login import HAS_COOKIE, IS_OPERATOR, JOBS, protected, routes
from rendezvousd.http.metrics import CONTENT_TYPE, Metrics
from rendezvousd.http.visitors import caller_of, local_only
from rendezvousd.rpc.callers import Callers
from rendezvousd.rpc.shared_port import listen
from rendezvousd.rpc.tokens import Tokens
from rendezvousd.rpc.views import Views
from rendezvousd.v1 import rendezvous_pb2 as pb

STATIC = Path(__file__).with_name("static")
STATIC_NAMES = frozenset(path.name for path in STATIC.iterdir())
# How long a state is used for all pages: the least time, and more for each node, which costs about 30 us each time. If
# the job itself has not changed, only the times of its last reports are old then.
FRESH_S, FRESH_NODE_S, UNCHANGED_NODE_S = 0.5, 0.0004, 0.0015
CLOSE_S = 0.5
# Connections without a request that stay open, and how often they are counted. More of them would take the open files
# that nodes and etcd need.
IDLE_MAX, IDLE_LOOK_S = 64, 1.0
REQUEST_S = 30.0  # for a request with its body
HEADERS = {
    # The page loads nothing from other hosts, and other sites cannot show it in a frame.
    "Content-Security-Policy": "default-src 'self'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-cache",
}
STATUS = {Forbidden: 403, NoSuchJob: 404, NotLeader: 503}

Owned = TypeVar("Owned", Job, Account)
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


def _site(runner: web.AppRunner, address: Address, tls: ssl.SSLContext | None) -> web.BaseSite:
    """Return where the pages are served. `[::]` stands for IPv4 too, as in `--listen`. Raises OSError."""
    if address.host != "::":
        return web.TCPSite(runner, address.host, address.port, ssl_context=tls)
    host = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"
    return web.SockSite(runner, listen(host, address.port), ssl_context=tls)


@contextlib.asynccontextmanager
async def serving(
    address: Address,
    leader_gate: LeaderGate,
    metrics: Metrics,
    guard: Tokens | Callers | None,
    tls: ssl.SSLContext | None,
) -> AsyncIterator[Address]:
    """Serve HTTP in this scope. Yields the bound address. `guard`: decides who is served; None: all are.
    Raises CannotListen."""
    pages = Pages(leader_gate, metrics, guard)
    runner = web.AppRunner(pages.app(address.host), access_log=None, handle_signals=False, shutdown_timeout=CLOSE_S)
    await runner.setup()
    try:
        try:
            await _site(runner, address, tls).start()
        except OSError as error:
            raise CannotListen(f"--http={address}: cannot listen there: {error.strerror or error}") from error
        if isinstance(guard, Callers):
            guard.listens_at([Address(*bound[:2]) for bound in runner.addresses])
        closing = asyncio.create_task(pages.close_idle_connections(runner))
        try:
            yield Address(address.host, runner.addresses[0][1])
        finally:
            closing.cancel()
    finally:
        await runner.cleanup()


@dataclass(frozen=True, slots=True)
class Kept:
    """A state that was made for a page."""

    engine: Engine
    job: Job | None  # None: the state of all jobs
    data: bytes
    rests_until: float  # no new state is made before, even if the job has changed
    stale_at: float

    def is_fresh(self, engine: Engine, job: Job | None, now: float) -> bool:
        is_same_job = job is None or self.job is None or job.uid == self.job.uid
        return self.engine is engine and is_same_job and now < (self.stale_at if job is self.job else self.rests_until)


class Pages:
    """All routes."""

    def __init__(self, leader_gate: LeaderGate, metrics: Metrics, guard: Tokens | Callers | None) -> None:
        self._leader_gate = leader_gate
        self._guard = guard
        self._metrics = metrics
        self._views: Views | None = None
        self._kept: dict[tuple[str, str, Caller], Kept] = {}  # by run id, or by the pattern of a list
        self._making = asyncio.Lock()
        self._busy: set[Any] = set()  # connections with a request

    def app(self, host: str = "localhost") -> web.Application:
        app = web.Application(middlewares=[self._bound, _answer_refusals])
        app.on_response_prepare.append(_add_headers)
        if isinstance(self._guard, Tokens):
            app.middlewares.append(protected(self._guard))
            app.add_routes(routes(self._guard))
        elif self._guard is not None:
            app.middlewares.append(local_only(self._guard, host))
        app.add_routes(
            [
                web.get("/", self.page),
                web.get("/static/{name}", self.static),
                web.get("/api/job", self.job),
                web.get("/api/ended", self.ended),
                web.get("/api/round", self.round),
                web.get("/metrics", self.metrics),
                web.get("/healthz", self.healthz),
                web.get("/readyz", self.readyz),
            ]
        )
        return app

    async def close_idle_connections(self, runner: web.AppRunner) -> None:
        """Close the oldest connections without a request if there are many, until cancelled."""
        while runner.server is not None:
            await asyncio.sleep(IDLE_LOOK_S)
            idle = [it for it in runner.server.connections if it not in self._busy]
            for connection in idle[:-IDLE_MAX]:
                connection.force_close()

    @web.middleware
    async def _bound(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Answer a request within its time."""
        self._busy.add(request.protocol)
        try:
            async with aio.timeout(REQUEST_S):
                return await handler(request)
        except TimeoutError:
            raise web.HTTPRequestTimeout from None
        finally:
            self._busy.discard(request.protocol)

    async def page(self, _: web.Request) -> web.StreamResponse:
        return web.FileResponse(STATIC / "index.html")

    async def static(self, request: web.Request) -> web.StreamResponse:
        name = request.match_info["name"]
        if name not in STATIC_NAMES:
            raise web.HTTPNotFound
        return web.FileResponse(STATIC / name)

    async def metrics(self, request: web.Request) -> web.StreamResponse:
        return web.Response(body=self._metrics.render(request.get(JOBS, "*")), headers={"Content-Type": CONTENT_TYPE})

    async def healthz(self, _: web.Request) -> web.StreamResponse:
        """Reply 200 while the event loop turns."""
        return web.Response(text="ok\n")

    async def readyz(self, _: web.Request) -> web.StreamResponse:
        """Reply 200 if this daemon leads, or stands by with a known leader."""
        gate = self._leader_gate
        return web.Response(text=f"{gate.explain()}\n", status=200 if gate.leads or gate.leader else 503)

    async def job(self, request: web.Request) -> web.StreamResponse:
        """Reply with the state of the job `id`, or of all jobs without one. An open page asks each second. A stream
        would hold one of the browser's six connections."""
        body = await self._state(request)
        tag = f'"{len(body):x}-{zlib.crc32(body):x}"'
        headers = {"ETag": tag, "Cache-Control": "private, no-cache"}
        if request.headers.get("If-None-Match") == tag:
            return web.Response(status=304, headers=headers)
        return web.Response(body=body, content_type="application/json", headers=headers)

    async def ended(self, request: web.Request) -> web.StreamResponse:
        """Reply with all ended jobs of the token. The state of all jobs has only the latest ones."""
        accounts = self._accounts_of(request.get(JOBS, "*"))
        async with self._making:
            body = await asyncio.to_thread(lambda: shown.encode(shown.summaries(accounts, caller_of(request))))
        return web.Response(body=body, content_type="application/json")

    def _accounts_of(self, pattern: str) -> list[Account]:
        return self._leader_gate.accounts.latest(lambda name: fnmatchcase(name, pattern))

    async def round(self, request: web.Request) -> web.StreamResponse:
        """Reply with the traceback or the stacks of round `number` of the job `id`."""
        engine, query = self._leader_gate.engine, request.query
        number = query.get("number", "")
        with_stacks = request.get(IS_OPERATOR, True)
        if (account := self._account(request)) is not None:
            found = rounds.kept_details(account, number, with_stacks=with_stacks)
        else:
            timeline = engine.history.timeline(_own(caller_of(request), engine.job_entry(query.get("id", "")).job))
            found = rounds.details(timeline, number, with_stacks=with_stacks)
        return web.Response(body=shown.encode(found), content_type="application/json")

    def _account(self, request: web.Request) -> Account | None:
        """Return the account of the job `id` with this `uid` or tag, or else its newest one. None: the request is for
        the engine. Raises NotLeader, NoSuchJob, Forbidden."""
        run_id, uid = request.query.get("id", ""), request.query.get("uid", "")
        engine = self._leader_gate.engine
        served = engine.job_entries.get(run_id)
        is_served = _is_meant(served.job.uid, uid) if served is not None else not uid and run_id in engine.unserved
        if is_served or not run_id:
            return None
        accounts = self._leader_gate.accounts.of(run_id)
        found = next((account for account in accounts if _is_meant(account.job_uid, uid)), None)
        if found is None and uid:
            if served is not None:
                _own(caller_of(request), served.job)
            raise NoSuchJob("this daemon has no record of this run of the job")
        return None if found is None else _own(caller_of(request), found)

    async def _state(self, request: web.Request) -> bytes:
        """Return one job with its nodes and events, or all jobs of the token. Raises Refusal."""
        run_id, caller = request.query.get("id", ""), caller_of(request)
        if (account := self._account(request)) is not None:
            same_id = self._leader_gate.accounts.of(run_id)
            has_later = run_id in self._leader_gate.engine.job_entries or same_id[0] is not account
            return await asyncio.to_thread(shown.kept_job, account, same_id, caller, has_later=has_later)
        pattern = "" if run_id else request.get(JOBS, "*")
        engine, now = self._leader_gate.engine, asyncio.get_running_loop().time
        async with self._making:  # one page makes it, and the others use it
            kept, job = self._kept.get((run_id, pattern, caller)), engine.job_entry(run_id).job if run_id else None
            if kept is None or not kept.is_fresh(engine, job, now()):
                self._kept = {name: it for name, it in self._kept.items() if now() < it.stale_at}
                nodes = len(job.nodes) if job is not None else 0
                data, made_at = await self._make(engine, run_id, pattern, caller), now()
                rests_until = made_at + max(FRESH_S, nodes * FRESH_NODE_S)
                stale_at = made_at + max(FRESH_S, nodes * UNCHANGED_NODE_S)
                kept = self._kept[run_id, pattern, caller] = Kept(engine, job, data, rests_until, stale_at)
            return kept.data

    async def _make(self, engine: Engine, run_id: str, pattern: str, caller: Caller) -> bytes:
        if self._views is None or self._views.engine is not engine:
            self._views = Views(engine)
        if not run_id:
            jobs = pb.ListJobsReply.FromString(await self._views.jobs(lambda it: fnmatchcase(it, pattern), caller)).jobs
            ended = shown.summaries(self._accounts_of(pattern)[:LISTED_MAX], caller)
            rows = [shown.job(view, _events_of(engine, view) if view.alerts else ()) for view in jobs]
            count = sum(view.phase != pb.JOB_PHASE_UNSPECIFIED for view in jobs)
            trouble = self._leader_gate.trouble or self._leader_gate.missing_state()
            daemon = "; ".join(filter(None, (f"serves {count} job{'s' * (count != 1)}", trouble)))
            return shown.encode({"jobs": rows, "ended": ended, "daemon": daemon, "pattern": pattern})
        job_entry = engine.job_entry(run_id)
        view = await self._views.job_for(caller, job_entry)
        _own(caller, job_entry.job)
        spent, events = engine.history.time_spent(job_entry.job), engine.history.of(job_entry.job)
        more = shown.beyond_view(job_entry.job, engine.history)
        more["daemon"] = self._leader_gate.trouble
        more["earlier"] = shown.summaries(self._leader_gate.accounts.of(run_id), caller)
        # in a thread, because nodes must not wait while thousands of rows are made
        return await asyncio.to_thread(shown.job_with_nodes, view, spent, events, more)


def _is_meant(job_uid: str, asked: str) -> bool:
    return asked in ("", job_uid, job_tag(job_uid))


def _events_of(engine: Engine, view: pb.JobView) -> list[Recorded]:
    job_entry = engine.job_entries.get(view.run_id)
    return [] if job_entry is None else engine.history.of(job_entry.job)


def _own(caller: Caller, job: Owned) -> Owned:
    """Return the job or the account, if it is the caller's. Raises Forbidden."""
    if not caller.owns(job.identity.users if isinstance(job, Job) else job.users):
        raise Forbidden(not_yours(job.run_id))
    return job


@web.middleware
async def _answer_refusals(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except Refusal as refusal:
        status = next((code for kind, code in STATUS.items() if isinstance(refusal, kind)), 500)
        return web.json_response({"problem": str(refusal)}, status=status)


async def _add_headers(request: web.Request, response: Any) -> None:
    if request.get(HAS_COOKIE):
        response.headers["Rendezvousd-Login"] = "cookie"  # the page then offers to log out
    response.headers.update({name: value for name, value in HEADERS.items() if name not in response.headers})
