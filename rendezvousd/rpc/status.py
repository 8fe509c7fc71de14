"""The gRPC code of each refusal."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any, TypeAlias

import grpc

from rendezvousd.common.calls import REFUSAL_KEY
from rendezvousd.core import errors
from rendezvousd.rpc.bounds import cut

Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]

CODES: dict[type[errors.Refusal], grpc.StatusCode] = {
    errors.NotLeader: grpc.StatusCode.UNAVAILABLE,
    errors.StillLearning: grpc.StatusCode.UNAVAILABLE,
    errors.NotServed: grpc.StatusCode.UNAVAILABLE,
    errors.NoSuchJob: grpc.StatusCode.NOT_FOUND,
    errors.NoRoom: grpc.StatusCode.UNAVAILABLE,
    errors.NotStored: grpc.StatusCode.FAILED_PRECONDITION,
    errors.NoSuchNode: grpc.StatusCode.NOT_FOUND,
    errors.NotRunning: grpc.StatusCode.FAILED_PRECONDITION,
    errors.LimitExceeded: grpc.StatusCode.RESOURCE_EXHAUSTED,
    errors.BadRequest: grpc.StatusCode.INVALID_ARGUMENT,
    errors.Forbidden: grpc.StatusCode.PERMISSION_DENIED,
    errors.RoundOver: grpc.StatusCode.ABORTED,
    errors.StoreLost: grpc.StatusCode.FAILED_PRECONDITION,
    errors.WrongKind: grpc.StatusCode.FAILED_PRECONDITION,
    errors.WaitTimedOut: grpc.StatusCode.DEADLINE_EXCEEDED,
    errors.QueueEmpty: grpc.StatusCode.NOT_FOUND,
}

# The text may quote the request. It travels in a header, where clients accept at most 8 KB and a character outside
# ASCII takes up to nine bytes.
TEXT_MAX = 768


def status_text(text: str) -> str:
    """Return a text that fits into a status."""
    return cut(text, TEXT_MAX, one_line=True)


@contextlib.asynccontextmanager
async def refusals(context: Context) -> AsyncIterator[None]:
    """Answer a Refusal with its status. Other exceptions are bugs: they pass through and become UNKNOWN."""
    try:
        yield
    except errors.Refusal as refusal:
        kind = next(it for it in type(refusal).__mro__ if it in CODES)
        await context.abort(CODES[kind], status_text(str(refusal)), ((REFUSAL_KEY, kind.__name__),))
