"""The store over a bad connection: replies are lost, and daemons stop, return, or do not lead."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta
from pathlib import Path

import pytest
import torch.distributed as dist
from grpc._channel import Channel

from rdzv.api.store import Store, StoreLostError
from rdzv.net import credentials
from rdzv.net.endpoints import parse_endpoints
from rdzv.net.store_calls import Caller
from rendezvousd.v1 import store_pb2 as pb
from tests.support.ports import free_port
from tests.support.proxy import ThreadedProxy, threaded_proxy
from tests.support.wire.store_daemon import (
    PATIENCE_S,
    Rounds,
    StoreDaemon,
    failed,
    raw,
    serving,
    until,
    waiting,
)


@pytest.fixture
def daemon() -> Iterator[StoreDaemon]:
    with serving() as it:
        yield it


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(16) as pool:
        yield pool


def test_a_retried_pop_keeps_its_turn_and_returns_the_same_item(daemon: StoreDaemon) -> None:
    with raw(daemon) as call:
        pop = call("QueuePop", pb.QueuePopRequest, pb.QueuePopReply)
        request = pb.QueuePopRequest(scope=daemon.scope(), key="q", block=True, timeout_ms=10**6, op_id="one")
        first = pop.future(request, timeout=PATIENCE_S)
        waiting(daemon, 1)
        other = pop.future(
            pb.QueuePopRequest(scope=daemon.scope(), key="q", block=True, timeout_ms=10**6, op_id="two"),
            timeout=PATIENCE_S,
        )
        waiting(daemon, 2)
        again = pop.future(request, timeout=PATIENCE_S)
        waiting(daemon, 3)
        daemon.store().queue_push("q", "1")
        assert (first.result().value, again.result().value) == (b"1", b"1")
        assert pop(request, timeout=PATIENCE_S).value == b"1"
        daemon.store().queue_push("q", "2")
        assert other.result().value == b"2"


@pytest.fixture
def cable(daemon: StoreDaemon) -> Iterator[ThreadedProxy]:
    with threaded_proxy(daemon.port) as it:
        yield it


@pytest.mark.parametrize(
    ("call", "result"),
    [
        (lambda store: store.add("k", 1), 1),
        (lambda store: (store.append("k", "x"), store.get("k"))[-1], b"x"),
        (lambda store: (store.queue_push("k", "x"), store.queue_len("k"))[-1], 1),
    ],
)
def test_a_retried_call_is_not_applied_twice(
    daemon: StoreDaemon,
    cable: ThreadedProxy,
    threads: ThreadPoolExecutor,
    call: Callable[[Store], object],
    result: object,
) -> None:
    store = daemon.store(endpoint=cable.endpoint)
    store.set("connected", "")
    cable.mute()
    worker_group = daemon.counts().bytes_held
    answer = threads.submit(call, store)
    until(lambda: daemon.counts().bytes_held > worker_group)  # applied, and the reply is lost
    cable.cut_and_unmute()
    assert answer.result(PATIENCE_S) == result


def test_a_popped_item_whose_reply_was_lost_is_returned_again(
    daemon: StoreDaemon, cable: ThreadedProxy, threads: ThreadPoolExecutor
) -> None:
    store, direct = daemon.store(endpoint=cable.endpoint), daemon.store()
    direct.queue_push("q", "1")
    direct.queue_push("q", "2")
    assert store.queue_len("q") == 2
    cable.mute()
    answer = threads.submit(store.queue_pop, "q")
    until(lambda: direct.queue_len("q") == 1)
    cable.cut_and_unmute()
    assert answer.result(PATIENCE_S) == b"1"
    assert direct.queue_pop("q") == b"2"


def test_calls_of_several_threads_survive_new_certificates(
    daemon: StoreDaemon,
    cable: ThreadedProxy,
    threads: ThreadPoolExecutor,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """They share a connection, which the first of them replaces."""
    key, steps, count = tmp_path / "tls.key", 20, 8
    monkeypatch.setenv(credentials.KEY, str(key))
    key.touch()
    store = daemon.store(endpoint=cable.endpoint)

    def step() -> None:
        for _ in range(steps):
            store.add("n", 1)

    for turn in range(1, 6):
        running = [threads.submit(step) for _ in range(count)]
        until(lambda: daemon.store().add("n", 0) > steps * count * (turn - 1))  # noqa: B023 -- called in this turn
        (tmp_path / "new").touch()
        (tmp_path / "new").rename(key)
        cable.cut()
        for thread in running:
            thread.result(PATIENCE_S)
        assert store.add("n", 0) == turn * steps * count


def test_a_connection_that_is_closed_during_its_first_use_is_opened_again(daemon, threads, monkeypatch):
    calls = Caller(parse_endpoints(f"127.0.0.1:{daemon.port}"))
    real, closings = Channel.unary_unary, []

    def close_meanwhile(*arguments, **more):
        method = real(*arguments, **more)
        if not closings:
            closings.append(threads.submit(calls._connections.close, 0))
            wait(closings, 0.2)  # it may have to wait for this thread
        return method

    monkeypatch.setattr(Channel, "unary_unary", close_meanwhile)
    calls.call("Set", pb.SetRequest(scope=daemon.scope(), key="k", value=b"v"), pb.SetReply, PATIENCE_S)
    closings[0].result(PATIENCE_S)
    assert daemon.store().get("k") == b"v"


def test_calls_survive_a_restart_of_the_daemon(threads: ThreadPoolExecutor) -> None:
    rounds, port = Rounds(), free_port()
    with serving(rounds=rounds, port=port) as daemon:
        store = daemon.store()
        store.set("k", "v")
        waits = threads.submit(store.get, "later")
        waiting(daemon, 1)
    adds = threads.submit(store.add, "n", 1)  # while no daemon runs
    with serving(rounds=rounds, port=port) as daemon:
        assert adds.result(PATIENCE_S) == 1
        waiting(daemon, 1)
        store.set("later", "after all")
        assert waits.result(PATIENCE_S) == b"after all"


def test_a_daemon_that_returns_without_its_data_reports_it(threads: ThreadPoolExecutor) -> None:
    port = free_port()
    with serving(port=port) as daemon:
        rounds, store = daemon.rounds, daemon.store()
        store.add("n", 3)
        waits = threads.submit(store.get, "later")
        waiting(daemon, 1)
    rounds.generation = "2"
    with serving(rounds=rounds, port=port):
        assert isinstance(failed(waits), StoreLostError)
        with pytest.raises(StoreLostError):
            store.add("n", 1)


def test_without_a_daemon_a_call_times_out(daemon: StoreDaemon) -> None:
    port = free_port()
    store = daemon.store(endpoint=f"127.0.0.1:{port}", timeout=timedelta(seconds=0.3))
    with pytest.raises(dist.DistStoreError, match=rf"no answer to Set of 'k' for .* s from .* at 127.0.0.1:{port}: "):
        store.set("k", "v")


def test_the_client_finds_the_leader_of_several_daemons(daemon: StoreDaemon) -> None:
    with serving() as follower:
        follower.rounds.leads = False
        ports = (free_port(), follower.port, daemon.port)
        store = daemon.store(endpoint=",".join(f"127.0.0.1:{port}" for port in ports))
        store.set("k", "v")
        assert daemon.store().get("k") == b"v"


def test_a_web_proxy_is_not_used(daemon: StoreDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "https_proxy", "grpc_proxy"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{free_port()}")
    daemon.store(endpoint=f"localhost:{daemon.port}", timeout=timedelta(seconds=PATIENCE_S + 1)).set("k", "v")
    assert daemon.store().get("k") == b"v"
