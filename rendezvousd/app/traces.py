"""A trace of each recovery of a job, for an OpenTelemetry collector.

    recovery               from the loss of the node, or else the break of the round, until all workers run again
      detecting the loss   from the last message of the lost node
      stopping workers     then each activity of the job
      ...

The standard variables of OpenTelemetry configure it. Without an endpoint, its packages are not imported.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING

import rendezvousd
from rendezvousd.common.extras import install_command
from rendezvousd.common.redaction import without_secrets
from rendezvousd.core.status.history import JobEventKind
from rendezvousd.engine.history import Downtime
from rendezvousd.engine.leader_gate import LeaderGate

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.trace import Tracer

log = logging.getLogger("rendezvousd.traces")

ENDPOINTS = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")
CLOSE_S = 0.5  # for the last traces when the daemon ends


@contextlib.asynccontextmanager
async def tracing(environ: Mapping[str, str], leader_gate: LeaderGate) -> AsyncIterator[None]:
    """Send traces in this scope, if a variable names a collector."""
    provider = _provider(environ)
    if provider is None:
        yield
        return
    tracer = provider.get_tracer("rendezvousd", rendezvousd.__version__)
    leader_gate.on_open.append(lambda engine: engine.history.on_recovered.append(lambda it: trace(tracer, it)))
    try:
        yield
    finally:
        ending = threading.Thread(target=provider.shutdown, daemon=True)  # the collector may hang
        ending.start()
        await asyncio.to_thread(ending.join, CLOSE_S)


def _provider(environ: Mapping[str, str]) -> TracerProvider | None:
    given = next((name for name in ENDPOINTS if environ.get(name)), None)
    if given is None or environ.get("OTEL_TRACES_EXPORTER", "otlp") != "otlp":
        return None
    try:
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.resources import Resource
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor
    except ImportError as error:
        log.warning("%s is set, but traces need the package %s: %s", given, error.name, install_command("otel"))
        return None
    service = {"service.name": environ.get("OTEL_SERVICE_NAME", "rendezvousd")}
    provider = TracerProvider(resource=Resource.create(service), shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    return provider


def trace(tracer: Tracer, recovery: Downtime) -> None:
    """Send the trace of a recovery."""
    from opentelemetry.trace import set_span_in_context

    losses = [it for it in recovery.events if it.event.kind is JobEventKind.NODE_LOST]
    steps = [("detecting the loss", it.unix_s - it.event.silent_s, it.unix_s) for it in losses]
    steps += [(activity.value, begin, end) for activity, begin, end in recovery.activities]
    broke = [it.event for it in recovery.events if it.event.kind is JobEventKind.ROUND_BROKE]
    attributes: dict[str, str | int] = {"job": recovery.run_id, "round": recovery.round, "breaks": len(broke)}
    if broke:
        first = broke[0]
        cause = "" if first.cause is None else first.cause.value
        attributes |= {"cause": cause, "node": first.node, "text": without_secrets(first.text)}
    begin = min([recovery.broke_at, *(begin for _, begin, _ in steps)])
    root = tracer.start_span("recovery", start_time=_ns(begin), attributes=attributes)
    for name, begin, end in steps:
        tracer.start_span(name, set_span_in_context(root), start_time=_ns(begin)).end(_ns(end))
    for it in recovery.events:
        root.add_event(without_secrets(it.event.text), timestamp=_ns(it.unix_s))
    root.end(_ns(recovery.trains_at))


def _ns(unix_s: float) -> int:
    return round(unix_s * 1e9)
