"""A script stops by itself, and resumes from its own checkpoint. Weights and data come from one step."""

import importlib
import os
import signal
import sys
import weakref
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader

import rdzv
from rdzv.api import stopping
from rdzv.page.layout import BYTES, Sigterm, Word
from rdzv.rescue.storage.core import requests
from rdzv.rescue.worker.drivers import meeting
from rdzv.rescue.worker.drivers.loop import loaders
from rdzv.rescue.worker.drivers.loop.place import Cut, LoopPlace
from rdzv.rescue.worker.process import signal_flags
from rdzv.rescue.worker.stores.slots import plan
from tests.rescue.unit.worker.data_sets import end_loader_processes
from tests.rescue.unit.worker.gaps import STEPS, lightning, resumed_steps, trainer
from tests.rescue.unit.worker.loop_job import Broken, Script

pytestmark = [
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("gaps"),
]


@pytest.fixture(autouse=True)
def _own_process(monkeypatch):
    monkeypatch.setattr(plan, "SHORT_STEP_S", 3600)


def notice(script):
    """Let the next call stop, or call the script's handler."""
    if script.breaks_at == ("notice", script.state.step):
        words = stopping._state.words
        words[Word.GATE] = words[Word.STOP_AT] = words[Word.CALL] + 1
    elif script.breaks_at == ("signal", script.state.step):
        stopping._state.words[Word.SIGTERM] = Sigterm.GO_ON
        signal.raise_signal(signal.SIGTERM)


def as_round(train):
    def run(script):
        stopping._forget()
        stopping._state.words = memoryview(bytearray(BYTES)).cast("q")
        try:
            train(script)
        except SystemExit:
            assert stopping._state.words[Word.STOPPED], "the job would succeed"
            raise Broken from None

    return run


def at_end(script, workers=0, **options):
    loader = DataLoader(script.samples, 2, sampler=[*range(12)] * 4, num_workers=workers, **options)
    is_stopped = False
    for _ in rdzv.epochs(script.state, range(2)):
        for _, batch in rdzv.batches(script.state, loader):
            script.learn(batch)
            notice(script)
            if rdzv.should_stop():
                is_stopped = True
                break
        if is_stopped:
            sys.exit()


def at_top(script):
    for _ in rdzv.batches(script.state, range(STEPS)):
        notice(script)
        if rdzv.should_stop():
            rdzv.leave()
        script.learn(torch.rand(2, 4))


def before_its_schedule(script):
    for _ in rdzv.batches(script.state, range(STEPS)):
        script.learn(torch.rand(2, 4))
        notice(script)
        if rdzv.should_stop():
            rdzv.leave()
        script.optimizer.param_groups[0]["lr"] *= 0.9


def after_its_epoch(script):
    for _ in rdzv.epochs(script.state, range(2)):
        for _ in rdzv.batches(script.state, range(24)):
            script.learn(torch.rand(2, 4))
            notice(script)
            if rdzv.should_stop():
                pass
        rdzv.leave()


def for_its_handler(script):
    is_warned = False

    def warn(*_):
        nonlocal is_warned
        is_warned = True

    signal.signal(signal.SIGTERM, warn)
    for _ in rdzv.batches(script.state, range(STEPS)):
        script.learn(torch.rand(2, 4))
        notice(script)
        if is_warned:
            sys.exit()


def in_callback(script):
    notice(script)
    if rdzv.should_stop():
        rdzv.leave()


@pytest.mark.parametrize(
    ("train", "stop", "saved"),
    [
        (at_end, ("notice", 19), 19),
        (at_end, ("notice", 24), 24),
        (partial(at_end, workers=2), ("notice", 19), 19),
        (at_top, ("notice", 3), 3),
        (at_top, ("notice", 19), 20),
        (before_its_schedule, ("notice", 19), 14),
        (after_its_epoch, ("notice", 19), 23),
        (for_its_handler, ("signal", 19), 19),
        (partial(trainer, after_step=in_callback), ("notice", 19), 20),
        (partial(lightning, after_step=in_callback), ("notice", 19), 20),
    ],
)
def test_an_own_stop_saves_its_step_if_that_is_finished(job, caplog, train, stop, saved):
    job.resume(as_round(train), stop)
    assert resumed_steps(caplog) == [saved]


@pytest.mark.parametrize(("step", "workers"), [(24, 1)])
def test_persistent_processes_draw_on_after_a_stop_at_the_end_of_an_epoch(job, caplog, step, workers):
    def train(script):
        try:
            at_end(script, workers, persistent_workers=True)
        finally:
            end_loader_processes()

    job.resume(as_round(train), ("notice", step))
    assert resumed_steps(caplog) == [step]


def before_each_step(script, ask):
    for _ in rdzv.batches(script.state, range(STEPS)):
        ask(script)
        script.learn(torch.rand(2, 4))


@pytest.mark.parametrize(
    ("train", "has_our_call", "last"),
    [(before_each_step, False, 18), (lightning, False, 18), (lightning, True, 19), (trainer, True, 19)],
)
@pytest.mark.parametrize("period", [2, 18])
def test_a_script_that_seldom_asks_stops_within_one_step(job, monkeypatch, train, has_our_call, last, period):
    if train is lightning and not has_our_call:
        importlib.import_module("pytorch_lightning")  # the integration uses the package that is loaded
        monkeypatch.setattr("rdzv.integrations.lightning.should_stop", lambda: False)

    def ask(script):
        if script.state.step % period == 0:
            in_callback(script)

    stopped = Script(("notice", 18))
    job.fail(as_round(lambda script: train(script, ask)), stopped)
    assert stopped.state.step == last


def test_a_survivor_writes_the_step_of_a_callback_that_leaves(job, caplog):
    job.slots = []
    job.resume(as_round(partial(trainer, after_step=in_callback)), ("notice", 19))
    assert resumed_steps(caplog) == [19]


def test_no_long_step_delays_the_save_of_the_script(job, caplog, monkeypatch):
    monkeypatch.setattr(plan, "SHORT_STEP_S", 0)
    job.resume(as_round(at_top), ("notice", 19))
    assert "keeps the snapshot of step 14, and will repeat the steps up to 19" in caplog.text


@pytest.mark.parametrize(("other", "has_met"), [(7, True), (8, False)])
def test_ranks_meet_only_after_the_same_step(monkeypatch, other, has_met):
    store = torch.distributed.HashStore()
    monkeypatch.setattr(meeting.torch_private, "default_store", lambda: store)
    monkeypatch.setattr(meeting.exchange, "size", lambda: 2)
    store.add(f"stop/{other}", 1)
    assert meeting.all_come("stop", 7, within_s=0) == has_met
    assert meeting.all_come("stop", 7, within_s=0) == has_met, "a late rank gets the same answer"


def test_only_what_a_handler_sets_is_a_flag():
    own = SimpleNamespace(stops=False, is_warm=False)
    items = {"stops": False, "is_warm": False}
    signals = []

    def assign(*_):
        own.stops = not own.is_warm

    for handler in (assign, lambda *_: items.update(stops=True), lambda *_: signals.append(1)):
        signal.signal(signal.SIGTERM, handler)
        (flag,) = signal_flags.find()
        handler()
        assert flag.read()
        flag.clear()
    assert (own.stops, items["stops"], signals) == (False, False, [])


def test_a_flag_that_the_training_has_set_stays_set(job):
    def train(script):
        must_stop = False

        def warn(*_):
            nonlocal must_stop
            must_stop = True

        signal.signal(signal.SIGTERM, warn)
        for _ in rdzv.epochs(script.state, range(2)):
            for index, _ in rdzv.batches(script.state, range(STEPS)):
                script.learn(torch.rand(2, 4))
                must_stop |= index == 2
            if must_stop:
                break

    assert job.resume(train, ("begin", 19)).state.step == STEPS


@pytest.mark.parametrize("has_optimizer", [False, True])
def test_one_step_holds_for_a_loader_over_the_rest_of_the_data(job, has_optimizer):
    def train(script):
        script.model.register_buffer("uses", torch.zeros(STEPS))
        if os.path.exists("last.pt"):
            script.state.step, weights, moments = torch.load("last.pt")
            script.model.load_state_dict(weights)
            if has_optimizer:
                script.optimizer.load_state_dict(moments)
        loader = DataLoader(range(script.state.step, STEPS))
        for _ in rdzv.epochs(script.state, range(1)):
            for _, index in rdzv.batches(script.state, loader):
                script.learn(torch.rand(2, 4))
                script.model.uses[index] += 1
                if script.state.step == 19:
                    torch.save((19, script.model.state_dict(), script.optimizer.state_dict()), "last.pt")
                    script.at("saved")

    job.fail(train, Script(("saved", 19)))
    train(second := Script())
    assert second.model.uses.tolist() == [1] * STEPS


@pytest.mark.parametrize("failed_at", [("saved", 19), ("begin", 20)])
def test_one_step_holds_for_a_checkpoint_that_lacks_a_second_optimizer(job, failed_at):
    def train(script):
        critic = torch.nn.Linear(4, 1)
        second = torch.optim.Adam(critic.parameters())
        state = rdzv.State(model=script.model, optimizer=script.optimizer, critic=critic, second=second)
        script.model.register_buffer("uses", torch.zeros(STEPS))
        step = 0
        if os.path.exists("last.pt"):
            step, weights, moments = torch.load("last.pt")
            script.model.load_state_dict(weights)
            script.optimizer.load_state_dict(moments)
        loader = DataLoader(range(step, STEPS))
        for _, index in rdzv.batches(state, loader):
            script.state.step = step
            critic(torch.ones(4)).sum().backward()
            second.step()
            script.learn(torch.rand(2, 4))
            script.model.uses[index] += 1
            step += 1
            if step == 19:
                torch.save((19, script.model.state_dict(), script.optimizer.state_dict()), "last.pt")
                script.at("saved")

    job.fail(train, Script(failed_at))
    train(again := Script())
    assert again.model.uses.tolist() == [1] * STEPS


@pytest.mark.parametrize(("is_exact", "is_finite", "wins"), [(1, 1, False), (0, 1, True), (0, 0, False)])
def test_the_checkpoint_of_a_trainer_in_the_gap_wins_unless_its_repetition_is_exact(is_exact, is_finite, wins):
    own = partial(requests.Saved, written_ns=0, is_of_this_job=True)
    snapshot = own(path="snapshot", step=10, is_rescue=True, unsaved_steps=50, is_exact=is_exact)
    checkpoint = own(path="last", step=19, is_rescue=False, is_finite=is_finite)
    chosen = requests.choose(requests.Asked(path="last", step=19, is_newest=True), [snapshot, checkpoint])
    assert chosen == (None if wins else snapshot)


@pytest.mark.parametrize(("length", "steps", "index"), [(200, 10, 160), (60, 10, 20), (40, 0, 0), (30, 10, 10)])
def test_a_resized_pass_that_begins_at_the_checkpoint_leaves_out_no_batch(length, steps, index):
    assert LoopPlace(index=80, length=100).index_at(length, (2, 1), Cut(steps, has_other_data=False)) == index


def test_an_outline_calls_no_custom_sampler_and_keeps_no_variable():
    class Shuffling(torch.utils.data.SequentialSampler):
        def __len__(self):
            pytest.fail("the script has not asked for this length")

    def train(self, custom, stock):
        weights = torch.zeros(1)
        reference = weakref.ref(weights)
        found = loaders.outlines(sys._getframe(), range(3))
        del weights
        assert reference() is None or sys.gettrace()
        return found

    dead = weakref.proxy(set())
    found = train(dead, DataLoader(range(8), 2, sampler=Shuffling(range(8))), DataLoader(range(8), 2, shuffle=True))
    assert found == {"custom": [8, "Shuffling"], "stock": [8, 4]}
