"""Large shards go over several connections."""

import threading
from contextlib import closing

import pytest

from rdzv.rescue.storage import mover_calls as calls
from rdzv.rescue.storage.mover import lanes, server, wire
from rdzv.state.errors import Refused
from tests.rescue.unit.mover.movers import body_of, key_of_round, label_of, wait_until

SHARD = label_of(1, size=lanes.COUNT_MAX * calls.CHUNK_BYTES - 5)


@pytest.fixture(autouse=True)
def _short_lanes(monkeypatch):
    monkeypatch.setattr(lanes, "CHUNKS_MIN", 1)


def pledged(start, **settings):
    """Return a node that leaves, and its partner, which is in the next round."""
    sender = start("a", **settings)
    partner = start("b", **settings)
    partner.enter(1, rank=1)
    sender.enter(1, partner=partner.peer)
    sender.fill(SHARD)
    assert sender.call(calls.Promise("round1", [SHARD.name]))
    partner.enter(2, rank=1)
    return sender, partner


def replace_a_node(start, **settings):
    sender, partner = pledged(start, **settings)
    sender.call(calls.HandOver())
    for name, holder in {"fetches ahead": partner.peer, "fetches on demand": None}.items():
        spare = start(name, **settings)
        spare.enter(2, holder=holder)
        assert spare.fetch(partner.peer, SHARD) == body_of(SHARD)
        assert spare.copied_steps() == ([1] if holder else [])


@pytest.mark.parametrize("uses_tls", [False, True])
def test_hand_overs_and_fetches_use_all_lanes_at_once(start, monkeypatch, uses_tls):
    all_lanes = threading.Barrier(lanes.COUNT_MAX, timeout=30)
    stock = wire.Connection.receive_chunk

    def receive_together(connection, buffer):
        all_lanes.wait()
        return stock(connection, buffer)

    monkeypatch.setattr(wire.Connection, "receive_chunk", receive_together)
    replace_a_node(start, uses_tls=uses_tls)


@pytest.mark.parametrize("free", [0, 3])
def test_a_busy_peer_grants_fewer_lanes(start, monkeypatch, free):
    monkeypatch.setattr(server, "LANES_MAX", free)
    replace_a_node(start)


def test_a_peer_that_knows_no_lanes_gets_one_connection(start, monkeypatch):
    def reject(*_):
        raise wire.Damaged("a message cannot be decoded")

    monkeypatch.setattr(server.Server, "_serve_lane", reject)
    replace_a_node(start)


def test_a_lane_that_breaks_leaves_no_copy(start, monkeypatch):
    sender, partner = pledged(start)
    stock = server.Server._receive_part

    def break_one(self, lane, part):
        if part.chunks[0] == 3:
            raise ConnectionResetError
        stock(self, lane, part)

    monkeypatch.setattr(server.Server, "_receive_part", break_one)
    with pytest.raises(Refused, match="node b"):
        sender.call(calls.HandOver())
    wait_until(lambda: partner.node.copies.size == 0)


@pytest.mark.parametrize("message", [wire.Inquire(), wire.Push(SHARD), wire.Part(7, (0, 1))])
def test_the_key_of_a_pledge_serves_only_its_hand_over(start, message):
    sender, partner = pledged(start)
    with closing(sender.node.handshakes.connect(partner.peer, key_of_round(1))) as lane:
        lane.ask(wire.Lane(), wire.Accepted)
        with pytest.raises(Refused, match=r"later round|does not expect"):
            lane.ask(message, wire.Message)
