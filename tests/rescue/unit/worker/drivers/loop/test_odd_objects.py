"""Rule "Odd object": an object that cannot be read costs only itself."""

import enum
import weakref
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

import rdzv
from tests.rescue.unit.worker.scripts import lines
from tests.support.slow import slow


class Owner:
    def __init__(self):
        self.count = 0


class ClosedTable(dict):
    def items(self):
        raise OSError("closed")


class ClosedList(list):
    def __iter__(self):
        raise OSError("closed")


class Unbound:
    def __getattribute__(self, name):
        raise OSError("closed")


class Reduction(enum.Enum):
    MEAN = 1


def train(script, hook, in_step=id):
    for _ in rdzv.epochs(script.state, range(2)):
        for _, batch in rdzv.batches(script.state, script.loader):
            in_step(hook)
            hook.owner.count += 1
            script.learn(batch * hook.owner.count)


def test_the_object_behind_a_weak_proxy_is_carried(job, caplog):
    def run(script):
        owner = Owner()
        train(script, SimpleNamespace(owner=weakref.proxy(owner), freed=weakref.proxy(Owner())))

    job.resume(run, ("backward", 8))
    assert lines(caplog) == []


@pytest.mark.parametrize("made_in", ["the set-up", slow("an epoch"), "a step"])
@pytest.mark.parametrize("kind", [slow(ClosedTable), ClosedList, slow(Unbound)])
def test_an_odd_object_is_named_and_all_else_is_carried(job, caplog, kind, made_in):
    def run(script):
        hook = SimpleNamespace(odd=kind() if made_in == "the set-up" else None, count=0)
        for _ in rdzv.epochs(script.state, range(2)):
            if made_in == "an epoch":
                hook.odd = kind()
            for _, batch in rdzv.batches(script.state, script.loader):
                if made_in == "a step":
                    hook.odd = kind()
                hook.count += 1
                script.learn(batch * hook.count)

    job.resume(run, ("backward", 8))
    assert "cannot save" not in caplog.text
    assert lines(caplog)[0].startswith("rdzv: `hook.odd` (OSError: closed) is not carried")


def test_a_member_of_an_enum_needs_no_holder_that_only_the_first_round_has(job, caplog):
    def run(script):
        hook = SimpleNamespace(owner=Owner(), kinds={} if job.answer else {"first save": Reduction.MEAN})
        train(script, hook, lambda hook: hook.kinds.update(loss=Reduction.MEAN))

    job.resume(run, ("backward", 3))
    assert lines(caplog) == []


def test_a_table_of_pending_tasks_has_none_of_the_last_process(job):
    def submit(hook):
        pending = hook.tasks.setdefault("metrics", {})
        while pending:
            pending.popitem()[1].cancel()
        pending[hook.owner.count] = Future()

    job.resume(lambda script: train(script, SimpleNamespace(owner=Owner(), tasks={}), submit), ("backward", 3))
