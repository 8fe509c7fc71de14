"""What a mover does with peers that lack the key, and with damaged input."""

import random
import socket
import threading
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

import pytest
from msgspec import msgpack, structs

from rdzv.rescue.storage.mover import handshake, server, wire
from rdzv.rescue.storage.mover.handshake import Handshakes, WrongKey
from rdzv.rescue.storage.mover_calls import RecordsLabel
from rdzv.rescue.storage.places import bundle, shards
from rdzv.state.errors import Refused
from tests.rescue.unit.mover.movers import body_of, key_of_round, label_of

GREETING_BYTES = len(handshake.MAGIC) + handshake.PART_BYTES


def frame(kind, data):
    return wire.HEADER.pack(kind, len(data), wire.checksum_of(data)) + data


def greeted(mover):
    sock = socket.create_connection((mover.peer.address, mover.peer.port), timeout=60)
    wire.read(sock, GREETING_BYTES)
    return sock


def tapped(mover):
    """Return a peer that relays one connection to this mover, and all that it gets from the client."""
    listener = mover.enter_context(socket.create_server(("127.0.0.1", 0)))
    seen = bytearray()

    def copy(source, target, kept):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                kept += data
                target.sendall(data)

    def relay():
        with listener.accept()[0] as client, socket.create_connection(("127.0.0.1", mover.peer.port)) as target:
            threading.Thread(target=copy, args=(target, client, bytearray()), daemon=True).start()
            copy(client, target, seen)

    threading.Thread(target=relay, daemon=True).start()
    return structs.replace(mover.peer, port=listener.getsockname()[1]), seen


def test_nothing_is_parsed_before_the_proof_of_the_key(start, monkeypatch):
    mover = start("b")
    with pytest.raises(WrongKey):  # it has no round yet
        Handshakes(uses_tls=False).connect(mover.peer, b"")
    mover.enter(1)
    relay, seen = tapped(mover)
    with closing(Handshakes(uses_tls=False).connect(relay, key_of_round(1))) as connection:
        connection.ask(wire.Inquire(), wire.Inventory)
    served = []
    monkeypatch.setattr(mover.service.server, "serve", served.append)
    with pytest.raises(WrongKey):
        Handshakes(uses_tls=False).connect(mover.peer, key_of_round(2))
    for data in (seen, frame(wire.Kind.MESSAGE, msgpack.encode(wire.Push(label_of(1))))):
        with greeted(mover) as sock:
            sock.sendall(data[: handshake.ANSWER_BYTES])
            assert sock.recv(1) == b""
    assert not served


def test_a_server_must_prove_the_key_and_its_certificate(start, monkeypatch):
    mover = start("b", uses_tls=True)
    mover.enter(1)
    with pytest.raises(WrongKey, match="does not accept"):
        Handshakes(uses_tls=False).connect(mover.peer, key_of_round(1))
    monkeypatch.setattr(mover.node.handshakes, "_server", Handshakes(uses_tls=True)._server)
    with pytest.raises(WrongKey, match="another certificate"):
        Handshakes(uses_tls=True).connect(mover.peer, key_of_round(1))
    monkeypatch.setattr(mover.node.handshakes, "is_proof", lambda *_: True)
    with pytest.raises(WrongKey, match="does not have the key"):
        Handshakes(uses_tls=True).connect(mover.peer, key_of_round(2))


@pytest.mark.parametrize("uses_tls", [False, True])
def test_transfers_are_encrypted_with_tls(start, uses_tls):
    sender = start("a", uses_tls=uses_tls)
    partner = start("b", uses_tls=uses_tls)
    relay, seen = tapped(partner)
    partner.enter(1)
    sender.enter(1, partner=relay)
    sender.send(shard := label_of(1))
    assert partner.fetch(partner.peer, shard) == body_of(shard)
    assert (body_of(shard)[:64] in seen) != uses_tls
    assert key_of_round(1) not in seen


def test_silent_connections_are_bounded_and_stop_no_transfer(pair, monkeypatch):
    monkeypatch.setattr(server, "PROOF_S", 1000)
    sender, partner = pair
    with ExitStack() as stack:
        silent = [stack.enter_context(greeted(partner)) for _ in range(server.STRANGERS_MAX + 20)]
        assert [sock.recv(1) for sock in silent[:20]] == [b""] * 20
        sender.send(label_of(1))
    assert partner.copied_steps() == [1]


@pytest.mark.parametrize("fields", [{"end": 1 << 62}, {"end": shards.BYTES_MAX}, {"table_at": -1}, {"ranks": ()}])
def test_a_label_cannot_claim_memory_that_the_node_lacks(pair, fields):
    _, partner = pair
    connection = Handshakes(uses_tls=False).connect(partner.peer, key_of_round(1))
    with closing(connection), pytest.raises(Refused):
        connection.ask(wire.Push(replace(label_of(1), **fields)), wire.Accepted)
    assert partner.node.copies.size == 0


@pytest.mark.parametrize("ending", [".steps-0/../../x", "/../x.json", ".json\n", ".pt", ".steps-1", ".steps-0\n"])
def test_a_peer_cannot_name_other_files(ending):
    assert bundle.rank_of(ending) != 0


def mutated(data, rng):
    at = rng.randrange(len(data))
    extreme = msgpack.encode(rng.choice([-1, 0, 2**64 - 1, -(2**63), None, [], {}, "", 1.5]))
    new = rng.choice([bytes([data[at] ^ 1 << rng.randrange(8)]), extreme, rng.randbytes(9), b"", b"\x91" * 5000])
    return data[:at] + new + data[at + 1 :] if rng.random() < 0.9 else data[:at]


def test_fuzzed_input_raises_nothing_and_leaves_no_damaged_copy(start):
    """Half of the cases damage a message before it gets its checksum, so that they reach the decoder."""
    mover = start("b")
    mover.enter(1)
    shard = label_of(1, size=100)
    label = RecordsLabel(training="abc", round=1, launcher="a", first_rank=0, workers=1)
    talk = [wire.Push(shard), body_of(shard), wire.Pull(shard, (0, 1)), wire.Pledge(5)]
    talk += [wire.PushRecords(label, [".steps-0"]), b"{}", wire.PullRecords(label, 0)]
    talk += [wire.Inquire()]
    kinds = [wire.Kind.CHUNK if isinstance(part, bytes) else wire.Kind.MESSAGE for part in talk]
    rng = random.Random(0)
    stored = 0
    for case in range(3000):
        parts = [part if isinstance(part, bytes) else msgpack.encode(part) for part in talk]
        if case % 2:
            at = rng.choice([at for at, kind in enumerate(kinds) if kind is wire.Kind.MESSAGE])
            parts[at] = mutated(parts[at], rng)
        stream = b"".join(map(frame, kinds, parts))
        ours, theirs = socket.socketpair()
        with ours, theirs:
            ours.sendall(stream if case % 2 else mutated(stream, rng))
            ours.shutdown(socket.SHUT_WR)
            mover.service.server.serve(wire.Connection(theirs, key_of_round(1)))
        for copy in mover.node.copies.whole():
            stored += 1
            assert copy.view(0) == body_of(shard)
        mover.node.copies.drop(lambda copy: copy.is_whole)
        mover.node.bundles.forget("abc")
        assert mover.node.copies.size == 0
    assert 1000 < stored < 2900
