"""Rule "Short votes". Here each transfer ends only after its rank has voted "busy" three times."""

import socket
import threading
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from rdzv.rescue.storage import mover_calls
from rdzv.rescue.worker import job, launcher_link
from rdzv.rescue.worker.stores.slots import filing
from rdzv.rescue.worker.stores.slots.chooser import Task
from rdzv.rescue.worker.stores.slots.filler import SlotFiller
from rdzv.rescue.worker.stores.slots.finding import Search
from rdzv.rescue.worker.stores.slots.plan import Destination
from rdzv.rescue.worker.stores.slots.writes import Writes
from rdzv.state import meanwhile
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange


class Ranks(Exchange):
    def __init__(self):
        super().__init__()
        self.busy = 0
        self.has_waited = threading.Event()

    def any(self, flag):
        self.busy += bool(flag)
        if self.busy >= 3:
            self.has_waited.set()
        return bool(flag)


@pytest.fixture(autouse=True)
def _quick_beats(monkeypatch):
    monkeypatch.setattr(meanwhile, "BEAT_S", 0.0)


def slow_call(*_):
    ours, mover = socket.socketpair()
    with ours, mover:
        mover.sendall(mover_calls.FRAME.pack(0, 0) * 3 + mover_calls.FRAME.pack(1, 0) + b"!")
        return mover_calls.receive(ours)


def test_the_last_upload():
    ranks = Ranks()
    writes = Writes.__new__(Writes)
    writes._start(threading.Thread(target=ranks.has_waited.wait, args=(30,)))
    filler = SlotFiller.__new__(SlotFiller)
    filler._ranks = ranks
    filler.voter = SimpleNamespace(outlets={Destination.STORAGE: writes})
    filler._vote = lambda: SimpleNamespace(plan=SimpleNamespace(sending={}))
    filler._finish_write()
    assert ranks.has_waited.is_set()


def test_a_fetch():
    search = Mock(_ranks=Ranks(), _task=Task(seen=0), _load=slow_call)
    assert Search._fetch(search, Mock(world_size=1)) == b"!"
    assert search._ranks.has_waited.is_set()


def test_a_list_on_rank_0():
    search = Mock(_ranks=Ranks())
    assert Search._next_task(search, 7, lambda rows: slow_call() and [Task(seen=rows[0])]).seen == 7
    assert search._ranks.has_waited.is_set()


def test_a_rank_whose_transfer_has_failed_votes_until_no_other_is_busy():
    others = [False, True, True]
    with pytest.raises(Refused), meanwhile.voting(lambda _: others.pop()):
        raise Refused
    assert not others
    meanwhile.beat()


def test_a_failed_collective_is_neither_hidden_nor_repeated():
    collective = Mock(side_effect=RuntimeError)
    with pytest.raises(RuntimeError), meanwhile.voting(collective), suppress(RuntimeError):
        slow_call()
    assert collective.call_count == 1


def test_a_bucket_that_refuses_deletes_gets_a_line(monkeypatch):
    lines = []
    monkeypatch.setattr(launcher_link, "log_on_rank_0", lines.append)
    monkeypatch.setattr(job, "present", lambda: SimpleNamespace(bucket="s3://bucket"))
    monkeypatch.setattr(filing, "tidy", Mock(side_effect=Refused("AccessDenied")))
    writes = Mock(_rank=0, _whole=[], _has_named_leftovers=False)
    for _ in range(2):
        Writes._tidy(writes, None, is_complete=True)
    assert lines == ["cannot remove old snapshots in s3://bucket, so they pile up there: AccessDenied"]
