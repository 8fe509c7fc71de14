from contextlib import ExitStack

import pytest

from rdzv.rescue.storage.mover import fetching
from tests.rescue.unit.mover.movers import Mover


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setattr(fetching, "KEY_S", 0.0)
    with ExitStack() as stack:
        yield lambda name, **settings: stack.enter_context(Mover(tmp_path, name, **settings))


@pytest.fixture
def pair(start):
    """A sender with rank 0 and its partner, in round 1."""
    sender = start("a")
    partner = start("b")
    partner.enter(1, rank=1)
    sender.enter(1, partner=partner.peer, trains=True)
    return sender, partner
