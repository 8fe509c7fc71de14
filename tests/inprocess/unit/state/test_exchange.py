"""The exchange before each update stays cheap in a large job, and never passes on what has not arrived."""

import pickle

import pytest
import torch
import torch.distributed as dist

from rdzv.inprocess import contents
from rdzv.state import exchange, tensors, values
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange
from rendezvousd.common.releases import RESCUE_WIRE
from tests.inprocess.unit.state.crowd import Crowd


def with_buffers(size):
    return lambda has_optional: {"random": bytes(1000)} | ({"buffers": bytes(size)} if has_optional else {})


def test_a_step_makes_one_collective_and_reads_only_the_headers(monkeypatch):
    crowd, ranks, read, bytes_of = Crowd(monkeypatch, 1024), Exchange(), [], tensors.bytes_of
    ranks.gather(with_buffers(9000))
    crowd.tables.clear()
    monkeypatch.setattr(tensors, "bytes_of", lambda it: read.append(it.nbytes) or bytes_of(it))
    states = ranks.gather(with_buffers(9000))
    assert (len(crowd.tables), sum(read) < 32 * 1024) == (1, True)
    assert (len(states), states[1023]["buffers"]) == (1024, bytes(9000))


def test_a_large_table_does_without_the_buffers(monkeypatch):
    crowd, ranks = Crowd(monkeypatch, 4096), Exchange()
    assert ranks.gather(with_buffers(600_000))[7] == {"random": bytes(1000)}
    assert (ranks.has_optional, max(crowd.tables) <= exchange.TABLE_BYTES) == (False, True)


def test_a_table_that_is_too_large_without_them_is_refused(monkeypatch):
    crowd = Crowd(monkeypatch, 4096)
    with pytest.raises(Refused, match="4096 ranks has more than 256 MB"):
        Exchange().gather(lambda _: bytes(600_000))
    assert max(crowd.tables) <= exchange.TABLE_BYTES


@pytest.mark.parametrize(
    ("byte", "error", "text"),
    [
        (8, Refused, f"versions {RESCUE_WIRE} to {RESCUE_WIRE + 1}"),
        (11, dist.DistBackendError, "aborted"),
        (30, Refused, "not arrived whole"),
    ],
)
def test_a_row_of_another_version_or_exchange_is_not_used(monkeypatch, byte, error, text):
    Crowd(monkeypatch, 3, lambda table: table[2, byte].add_(1))
    with pytest.raises(error, match=text):
        Exchange().values("a value of some length")


@pytest.mark.parametrize("encode", [values.encode, contents.encode])
def test_both_recoveries_encode_what_a_view_shows(encode):
    number = torch.tensor([1 + 2j]).conj()
    assert [it.tolist() for it in pickle.loads(encode([number, number.imag]))] == [[1 - 2j], [-2]]


def test_messages_between_releases_name_the_released_function():
    assert b"rdzv.inprocess.contents" in contents.encode(torch.ones(1))
