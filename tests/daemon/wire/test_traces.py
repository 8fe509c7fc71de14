"""The trace of a recovery, as a collector receives it."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.daemon import daemon
from tests.support.e2e.harness import until
from tests.support.wire.ctl import Make, Rdzvctl, play, started

pytest.importorskip("opentelemetry.exporter.otlp.proto.http")


class Collector:
    """Accepts traces over HTTP."""

    def __init__(self) -> None:
        self.spans: list[Any] = []
        collector = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                collector.take(self.rfile.read(int(self.headers["Content-Length"])))
                self.send_response(200)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.endpoint = f"http://127.0.0.1:{self.server.server_port}"

    def take(self, body: bytes) -> None:
        from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

        for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
            assert "rendezvousd" in {it.value.string_value for it in resource.resource.attributes}
            for scope in resource.scope_spans:
                self.spans += scope.spans


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch) -> Iterator[Collector]:
    found = Collector()
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", found.endpoint)
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "100")  # ms
    thread = threading.Thread(target=found.server.serve_forever)
    thread.start()
    yield found
    found.server.shutdown()
    thread.join()
    found.server.server_close()


def test_a_recovery_is_one_trace_from_the_loss_to_the_next_training(collector: Collector, tmp_path: Path) -> None:
    async def story(_: Rdzvctl, make: Make) -> None:
        a, b = make("job", "a", "1:2"), make("job", "gpu-17", "1:2")
        await started(a, b)
        await a.until(lambda it: it.active_round_uid != "")
        await b.close()
        await a.stopped()
        await a.assigned(2)
        await a.until(lambda it: it.ack_seq >= a.state.seq)

    with daemon(tmp_path) as served:
        play(served, story)
        until(lambda: any(not it.parent_span_id for it in collector.spans), "the collector has the root, which is last")
    (root,) = (span for span in collector.spans if not span.parent_span_id)
    steps = sorted((span for span in collector.spans if span is not root), key=lambda it: it.start_time_unix_nano)
    assert root.name == "recovery"
    assert {span.trace_id for span in collector.spans} == {root.trace_id}
    assert [span.name for span in steps] == ["detecting the loss", "stopping workers", "starting workers"]
    attributes = {it.key: it.value.string_value or it.value.int_value for it in root.attributes}
    assert (attributes["job"], attributes["cause"], attributes["node"]) == ("job", "node lost", "gpu-17")
    assert root.start_time_unix_nano == steps[0].start_time_unix_nano
    assert root.end_time_unix_nano == steps[-1].end_time_unix_nano
    assert "round 2 formed: 1 node, 1 rank" in [it.name for it in root.events]


def test_a_collector_that_does_not_answer_affects_no_job(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:9")

    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        a = make("job", "a", "1")
        await started(a)
        assert (await rdzvctl("restart", "job", "--yes")).code == 0
        await a.stopped()
        await a.assigned(2)
        await a.hold(pb.SUCCEEDED, 0)
        await rdzvctl.shows("succeeded", "jobs")

    with daemon(tmp_path) as served:
        play(served, story)
    assert served.process.returncode == 0
