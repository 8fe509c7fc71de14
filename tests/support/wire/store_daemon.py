"""For tests of the store: a daemon's service in a thread."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from datetime import timedelta
from typing import Any, TypeVar

import grpc

from rdzv.api.store import Store
from rendezvousd.core.errors import NoSuchJob, NotLeader, RoundOver, StoreLost
from rendezvousd.core.settings import Limits
from rendezvousd.core.store.kv import DEFAULT_LIMITS, KvLimits
from rendezvousd.rpc.server import server_options
from rendezvousd.rpc.store import StoreCounts, StoreService
from rendezvousd.v1 import store_pb2 as pb

T = TypeVar("T")
PATIENCE_S = 60.0  # for an operation that takes milliseconds on an idle machine


class Rounds:
    """Replaces the engine: the existing scopes."""

    def __init__(self) -> None:
        self.job_uid, self.round_uid, self.generation = "job", uuid.uuid4().hex, "1"
        self.leads = True

    def check(self, run_id: str, job_uid: str, round_uid: str, generation: str) -> None:
        if not self.leads:
            raise NotLeader("another daemon leads")
        if (run_id, job_uid) != ("run", self.job_uid):
            raise NoSuchJob(f"there is no job {run_id!r}")
        if generation != self.generation:
            raise StoreLost("the daemon was restarted")
        if round_uid and round_uid != self.round_uid:
            raise RoundOver("the round is over")


class StoreDaemon:
    """The store service on a loopback port, in its own thread."""

    def __init__(self, rounds: Rounds, limits: KvLimits = DEFAULT_LIMITS, port: int = 0) -> None:
        self.rounds = rounds
        rounds.leads = True
        self.service = StoreService(self, limits)
        self._away = ""
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()
        self.port = self._run(self._start(port))

    async def _start(self, port: int) -> int:
        self._server = grpc.aio.server(options=server_options(Limits(), 1000))
        self._server.add_generic_rpc_handlers((self.service.handler(),))
        bound: int = self._server.add_insecure_port(f"127.0.0.1:{port}")
        await self._server.start()
        return bound

    def check(self, run_id: str, job_uid: str, round_uid: str, generation: str) -> None:
        if self._away:
            raise NotLeader(self._away)
        self.rounds.check(run_id, job_uid, round_uid, generation)

    def has_store(self, run_id: str) -> bool:
        return False

    async def apply(self, run_id: str, event: object) -> None:
        pass

    def check_lead(self) -> None:
        if self._away:
            raise NotLeader(self._away)

    def leave(self, why: str) -> None:
        """Stop serving all jobs, and report this to every caller."""
        self._away = why
        self.run_in_thread(lambda: self.service.close(NotLeader(why)))

    def _run(self, task: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(task, self._loop).result(PATIENCE_S)

    def run_in_thread(self, call: Callable[[], T]) -> T:
        """Run a function in the daemon's thread."""

        async def result_of_call() -> T:
            return call()

        result: T = self._run(result_of_call())
        return result

    def counts(self) -> StoreCounts:
        return self.run_in_thread(self.service.counts)

    def next_round(self) -> None:
        over, self.rounds.round_uid = self.rounds.round_uid, uuid.uuid4().hex
        self.run_in_thread(lambda: self.service.round_over(over))

    def stop(self) -> None:
        if self._loop.is_closed():
            return
        self.rounds.leads = False
        self.run_in_thread(lambda: self.service.close(NotLeader("the daemon is shutting down")))
        self._run(self._server.stop(1))
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def store(self, **options: Any) -> Store:
        it = self.rounds
        named = {"run_id": "run", "job_uid": it.job_uid, "round_uid": it.round_uid, "generation": it.generation}
        timeout = timedelta(seconds=PATIENCE_S)
        return Store(**{"endpoint": f"127.0.0.1:{self.port}", "timeout": timeout, **named, **options})

    def scope(self) -> pb.Scope:
        it = self.rounds
        return pb.Scope(run_id="run", job_uid=it.job_uid, round_uid=it.round_uid, generation=it.generation)


@contextlib.contextmanager
def serving(**options: Any) -> Iterator[StoreDaemon]:
    it = StoreDaemon(options.pop("rounds", None) or Rounds(), **options)
    try:
        yield it
    finally:
        it.stop()


@contextlib.contextmanager
def raw(daemon: StoreDaemon) -> Iterator[Callable[..., Any]]:
    """Makes calls as any client does."""
    with grpc.insecure_channel(f"127.0.0.1:{daemon.port}") as channel:

        def call(method: str, request: Any, reply: Any) -> Any:
            make = channel.unary_stream if method == "Watch" else channel.unary_unary
            return make(f"/rendezvousd.v1.Store/{method}", request.SerializeToString, reply.FromString)

        yield call


def until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, "it never happened"
        time.sleep(0.005)


def waiting(daemon: StoreDaemon, count: int) -> None:
    until(lambda: daemon.counts().waiters == count)


def failed(future: Future[Any]) -> BaseException:
    error = future.exception(PATIENCE_S)
    assert error is not None
    return error
