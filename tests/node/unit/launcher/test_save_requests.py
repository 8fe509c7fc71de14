"""The launcher's part in a requested save, on real pages."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from rdzv.node.agent.work.save_watch import News
from rdzv.node.launcher.watch.pages import Pages
from rdzv.node.launcher.watch.save_requests import NO_TRAINER, SaveRequests
from rdzv.page.layout import WITHDRAWN, Word
from rendezvousd.common.checkpoints import RequestedSave, SaveProgress


class Node:
    """Two workers whose trainers have made 40 and 41 steps."""

    def __init__(self):
        self.pages, self.lines, self._woken = Pages(), [], None
        self.pages.open("round", 2)
        self.words = [page.words for page in self.pages.of_workers.values()]
        for words, call in zip(self.words, (40, 41), strict=True):
            words[Word.CAN_SAVE], words[Word.SAVE_CALL], words[Word.SAVE_MS] = 1, call, call
        self.agent = SimpleNamespace(is_current=True, away=None, desired_state=None)
        self.requests = SaveRequests(self.pages, lambda: self.agent, self.lines.append, lambda: self._woken.set())

    def order(self, **fields):
        self.agent.desired_state = SimpleNamespace(work=SimpleNamespace(requested_save=RequestedSave(**fields)))
        self.requests.follow()

    def promise(self, number):
        async def wait():
            self._woken = asyncio.Event()
            self.order(id=number)
            await self._woken.wait()

        asyncio.run(wait())

    def read(self, word):
        return [words[word] for words in self.words]


@pytest.fixture
def node():
    yield (made := Node())
    made.pages.close()


def test_a_node_is_done_when_all_its_workers_have_saved(node):
    node.promise(7)
    assert node.requests.progress == SaveProgress(id=7, call=42, save_ms=41)
    node.order(id=7, call=43)
    assert node.read(Word.SAVE_AT) == [43, 43]
    for local_rank in range(2):
        assert not node.requests.progress.is_done
        node.requests.note(local_rank, News(kind="requested", mark=43, call="7", path="/out/checkpoint-43"))
    assert node.requests.progress.is_done
    for _ in range(2):
        node.order(id=7, call=43, is_over=True, path="/out/checkpoint-43")
    assert node.lines == ["the trainer has saved /out/checkpoint-43"]


def test_workers_do_not_stand_still_without_a_daemon(node):
    node.promise(7)
    node.agent.away = "no daemon answers"
    node.requests.follow()
    assert node.read(Word.SAVE_AT) == [WITHDRAWN, WITHDRAWN]


def test_a_new_request_waits_until_each_worker_has_withdrawn_from_the_last_one(node):
    node.promise(7)
    node.words[0][Word.SETTLED] = 7
    node.order(id=8)
    assert (node.read(Word.REQUEST), node.read(Word.SAVE_AT)) == ([7, 7], [WITHDRAWN, WITHDRAWN])
    node.words[1][Word.SETTLED] = 7
    node.promise(8)
    assert (node.read(Word.REQUEST), node.read(Word.SAVE_AT)) == ([8, 8], [0, 0])


def test_a_training_that_ends_before_the_step_refuses(node):
    node.promise(7)
    node.words[1][Word.CAN_SAVE] = 0
    node.order(id=7, call=42)
    assert node.requests.progress.refusal == NO_TRAINER
