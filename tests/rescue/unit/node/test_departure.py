"""When a node that no round has a seat for hands its shards over."""

import asyncio
from types import SimpleNamespace

import pytest

from rdzv.rescue.node.departure import Departure
from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.mover_calls import HandOver, Salvage, Write
from rdzv.state.errors import Refused

NAME = Name(generation=1, number=5, step=5, token="t")
SHARD = Label(name=NAME, training="", ranks=(0,), world_size=2, is_portable=True, end=1)


@pytest.mark.parametrize(
    ("is_known", "is_leaving", "warns"), [(True, False, True), (False, True, True), (False, False, False)]
)
def test_a_lost_node_that_returns_claims_no_loss_of_steps(is_known, is_leaving, warns):
    async def refuse(request):
        raise Refused("no")

    async def deliver():
        await departure.promise([(None, SHARD)], is_only_way=True)
        departure.deliver(is_leaving=is_leaving)
        await departure.wait()

    warnings = []
    seat = SimpleNamespace(round_uid="second", is_leaving=is_leaving, partners=object() if is_known else None)
    process = SimpleNamespace(seat=seat, is_listening=True, has_started=True, call=refuse)
    departure = Departure(process, SimpleNamespace(place=""), warnings.append, id)
    asyncio.run(deliver())
    assert ["may lose steps" in warning for warning in warnings] == ([True] if warns else [])


def test_a_drained_node_hands_over_if_the_next_round_already_runs():
    """The daemon has removed it by then, and names no partners."""

    async def take(request):
        return "b" if isinstance(request, HandOver) else True

    async def deliver():
        await departure.promise([(None, SHARD)], is_only_way=True)
        departure.deliver()
        await departure.wait()

    lines = []
    seat = SimpleNamespace(round_uid="third", is_leaving=True, partners=None)
    process = SimpleNamespace(seat=seat, is_listening=True, has_started=True, call=take)
    departure = Departure(process, SimpleNamespace(place=""), lines.append, lines.append)
    asyncio.run(deliver())
    assert lines == ["node b has taken over this node's shards up to step 5"]


@pytest.mark.parametrize(("fails", "tries"), [(True, 2), (False, 1)])
def test_uploads_that_have_failed_before_the_notice_are_repeated_at_the_exit(fails, tries):
    async def call(request, *_, **__):
        requests.append(type(request))
        if fails:
            raise Refused("no")

    async def store_and_leave():
        await departure.promise([(SimpleNamespace(fd=0, label=lambda: SHARD), SHARD)], is_only_way=False)
        for begin in (departure.store, departure.deliver):
            begin()
            departure.salvage(Salvage(stem=b"it", step=4))
            await departure.wait()

    requests = []
    process = SimpleNamespace(seat=SimpleNamespace(round_uid="first", is_leaving=False), is_listening=False, call=call)
    departure = Departure(process, SimpleNamespace(place="s3://it"), id, id)
    asyncio.run(store_and_leave())
    assert (requests.count(Write), requests.count(Salvage)) == (tries, tries)
