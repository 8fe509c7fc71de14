"""Callers that wait in a namespace, step by step on one event loop, because a real connection is too slow for this."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from rendezvousd.core.errors import RoundOver, WaitTimedOut
from rendezvousd.core.store.kv import Namespace
from rendezvousd.rpc.store import Space, pop_item
from rendezvousd.rpc.waiters import Waiters

pytestmark = pytest.mark.smoke

FOREVER_MS = 10**7


def on_a_loop(story: Callable[[], Awaitable[None]]) -> None:
    async def await_change() -> None:
        await story()

    asyncio.run(await_change())


async def settled() -> None:
    """Return when no task can run further."""
    for _ in range(10):
        await asyncio.sleep(0)


def popper(space: Space, op_id: str = "") -> asyncio.Task[bytes]:
    return asyncio.ensure_future(pop_item(space, "q", op_id, FOREVER_MS))


def push(space: Space, value: bytes) -> None:
    space.kv.queue_push("q", value)
    space.pushed.wake_first("q")


def no_call_waits(space: Space) -> bool:
    return (space.waiters(), space.changed._lines, space.pushed._lines, space.retried._lines, space.popping) == (
        0,
        {},
        {},
        {},
        set(),
    )


def test_no_caller_may_wait_in_an_ended_namespace() -> None:
    async def story() -> None:
        line = Waiters()
        early = asyncio.ensure_future(line.wait("k"))
        woken = asyncio.ensure_future(line.wait("w"))
        await settled()
        line.wake("w")
        line.end(RoundOver("over"))
        await settled()
        assert woken.exception() is None
        assert isinstance(early.exception(), RoundOver)
        with pytest.raises(RoundOver, match="over"):
            await line.wait("k")
        assert len(line) == 0

    on_a_loop(story)


def test_a_caller_that_leaves_also_leaves_the_queue() -> None:
    async def story() -> None:
        line = Waiters()
        one, two = (asyncio.ensure_future(line.wait("k")) for _ in range(2))
        await settled()
        one.cancel()
        await settled()
        assert (len(line), list(line._lines)) == (1, ["k"])
        line.wake("k")
        await settled()
        assert two.done()
        assert (len(line), line._lines) == (0, {})

    on_a_loop(story)


def test_a_caller_that_leaves_when_its_item_comes_passes_it_on() -> None:
    async def story() -> None:
        space = Space(Namespace())
        one, two = popper(space), popper(space)
        await settled()
        push(space, b"1")
        one.cancel()
        await settled()
        assert two.result() == b"1"
        assert no_call_waits(space)

    on_a_loop(story)


def test_a_caller_whose_item_was_taken_keeps_waiting() -> None:
    async def story() -> None:
        space = Space(Namespace())
        one = popper(space)
        await settled()
        push(space, b"1")
        assert space.kv.queue_pop("q") == b"1"
        await settled()
        assert not one.done()
        push(space, b"2")
        await settled()
        assert one.result() == b"2"

    on_a_loop(story)


def test_a_retry_gets_the_item_of_the_first_try() -> None:
    async def story() -> None:
        space = Space(Namespace())
        first, other, again = popper(space, "op"), popper(space), popper(space, "op")
        await settled()
        push(space, b"1")
        await settled()
        assert (first.result(), again.result(), other.done()) == (b"1", b"1", False)
        push(space, b"2")
        await settled()
        assert other.result() == b"2"
        assert no_call_waits(space)

    on_a_loop(story)


def test_a_retry_continues_where_the_first_try_stopped() -> None:
    async def story() -> None:
        space = Space(Namespace())
        first, again = popper(space, "op"), popper(space, "op")
        await settled()
        first.cancel()
        await settled()
        assert not again.done()
        push(space, b"1")
        await settled()
        assert again.result() == b"1"
        assert no_call_waits(space)

    on_a_loop(story)


def test_a_caller_that_times_out_leaves_nothing_behind() -> None:
    async def story() -> None:
        space = Space(Namespace())
        with pytest.raises(WaitTimedOut, match="stayed empty for 1 ms"):
            await pop_item(space, "q", "op", 1)
        assert no_call_waits(space)

    on_a_loop(story)
