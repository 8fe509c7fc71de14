"""Open calls end soon after the daemon no longer accepts their token."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import grpc
import pytest

from rendezvousd.common import rereading
from rendezvousd.common.threads import settle
from rendezvousd.rpc.permissions import Permissions
from rendezvousd.rpc.tokens import Tokens
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.simloop import simulate

ENDS_WITHIN_S = 5.0  # what docs/clusters/tokens-and-tls.md promises
SECRET, OTHER = "0123456789abcdef", "fedcba9876543210"


class Aborted(Exception):
    """The daemon has ended the call."""


class FakeContext:
    """The other end of a call."""

    def peer(self) -> str:
        return "ipv4:10.0.0.1:40000"

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return (("authorization", f"Bearer {SECRET}"),)

    async def abort(self, code: grpc.StatusCode, text: str) -> None:
        raise Aborted(code.name, text)


async def watch(_request: Any, _context: Any) -> AsyncIterator[bytes]:
    while True:
        yield b""
        await asyncio.sleep(3600)


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        (f"b:reader:*:{OTHER}", ("UNAUTHENTICATED", "the token is not valid on this daemon")),
        (
            f"a:node:*:{SECRET}",
            ("PERMISSION_DENIED", "token a does not have the role for this call: operator or reader"),
        ),
        (f"a:reader:other-*:{SECRET}", ("PERMISSION_DENIED", "token a is not for job 'job'")),
        (f"b:reader:*:{OTHER}\nnew-name:reader:j*:{SECRET}", None),
    ],
    ids=["removed", "other role", "other jobs", "still allowed"],
)
def test_a_call_ends_soon_after_its_token_no_longer_allows_it(
    later: str, expected: tuple[str, str] | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def at_once(call: Any, _name: str) -> Future[Any]:
        """Simulated time does not wait for a thread."""
        settle(result := Future[Any](), call)
        return result

    monkeypatch.setattr(rereading, "in_thread", at_once)
    file = tmp_path / "tokens"
    file.write_text(f"a:reader:*:{SECRET}\n")

    async def story() -> None:
        permissions = Permissions(Tokens(str(file)))
        checking = asyncio.create_task(permissions.end_refused_calls())
        details = type("Details", (), {"method": "/rendezvousd.v1.Operator/WatchJob"})()

        async def continuation(_: object) -> grpc.RpcMethodHandler:
            return grpc.unary_stream_rpc_method_handler(watch)

        handler = await permissions.intercept_service(continuation, details)

        async def call() -> None:
            async for _ in handler.unary_stream(pb.GetJobRequest(run_id="job"), FakeContext()):
                pass

        calling = asyncio.create_task(call())
        await asyncio.sleep(60)
        assert not calling.done()
        file.write_text(f"{later}\n")
        await asyncio.sleep(ENDS_WITHIN_S)
        if expected is None:
            assert not calling.done()
            calling.cancel()
        else:
            assert calling.done()
            with pytest.raises(Aborted) as aborted:
                calling.result()
            assert aborted.value.args == expected
        checking.cancel()

    simulate(story())
