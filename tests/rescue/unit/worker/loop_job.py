"""A hand-written loop, and a job that breaks and resumes it in this process."""

import os
import sys
import threading
import time
import weakref
from collections import Counter, defaultdict
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader

import rdzv
from rdzv.api.checkpoints import observer
from rdzv.page.layout import BadNumbers, Word
from rdzv.rescue.observer.memory import SLICE_S
from rdzv.rescue.observer.sweep import Sweep
from rdzv.rescue.storage import keeping
from rdzv.rescue.storage.places import disk, nearby, slots
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import launcher_link, resuming, resumption, run, script_files
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.check import records
from rdzv.rescue.worker.drivers.loop import calls, channel
from rdzv.rescue.worker.files import room
from rdzv.rescue.worker.guards import non_finite
from rdzv.rescue.worker.process import file_events, set_up
from rdzv.rescue.worker.stores.slots import bringing, pace, pressure
from rdzv.rescue.worker.torch_hooks import TorchHooks
from rendezvousd.common.memory_file import memory_file
from rendezvousd.common.text_tags import STEPPING_ASIDE

BATCHES = 6


class Broken(Exception):
    """A peer has died."""


class Notes:
    """A list that no rescue carries."""

    def __init__(self):
        self.__dict__["__items"] = []

    def append(self, item):
        vars(self)["__items"].append(item)

    def __getitem__(self, at):
        return vars(self)["__items"][at]

    def __len__(self):
        return len(self[:])

    def __eq__(self, other):
        return self[:] == other

    def __repr__(self):
        return repr(self[:])


class Samples:
    def __init__(self):
        self.loaded = Notes()

    def __len__(self):
        return 2 * BATCHES

    def __getitem__(self, index):
        self.loaded.append(index)
        return torch.full((4,), index / 10) + torch.rand(4)


class Script:
    """One run of a script, which raises Broken at a place of a step."""

    def __init__(self, breaks_at=None, **values):
        torch.manual_seed(0)
        self.start = 0  # the epoch after its own checkpoint
        self.breaks_at, self.trained, self.samples = breaks_at, Notes(), Samples()
        self.model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout(0.3), torch.nn.BatchNorm1d(4))
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.1)
        self.loader = DataLoader(self.samples, 2, shuffle=True, generator=torch.Generator().manual_seed(1))
        self.state = rdzv.State(model=self.model, optimizer=self.optimizer, **values)

    def at(self, place):
        if self.breaks_at == (place, self.state.step):
            raise Broken

    def learn(self, batch):
        self.at("begin")
        self.optimizer.zero_grad()
        (self.model(batch) - batch.sin()).square().mean().backward()
        self.at("backward")
        self.optimizer.step()
        self.state.step += 1

    def by_epochs(self, wrap=lambda it: it, tail=lambda: None):
        for epoch in rdzv.epochs(self.state, range(self.start, 3)):
            for i, batch in rdzv.batches(self.state, wrap(self.loader)):
                self.trained.append((epoch, i))
                self.learn(batch)
                tail()
        self.at("after")

    def result(self):
        states = [it.state_dict() for it in vars(self.state).values() if isinstance(it, torch.nn.Module)]
        return [{name: it.tolist() for name, it in state.items()} for state in states], torch.rand(1).item()


class Job:
    def __init__(self, messages, monkeypatch, caplog):
        self._messages, self._monkeypatch, self._caplog = messages, monkeypatch, caplog
        self.answer = None
        self.slots = [slots.Slot(memory_file("slot")) for _ in range(3)]
        monkeypatch.setattr(slots, "of_this_worker", lambda: self.slots)
        self.records, self.verdicts = memory_file("records"), []
        monkeypatch.setattr(records, "of_this_worker", lambda: self.records)
        self._hooks, make_hooks = weakref.WeakSet(), TorchHooks.__init__

        def note_hooks(hooks, stack):
            self._hooks.add(stack)
            make_hooks(hooks, stack)

        monkeypatch.setattr(TorchHooks, "__init__", note_hooks)

    def restart(self):
        if (holder := launcher_link._worker.holder) is not None:
            holder.close()
        while channel._opened:  # the side thread ends with its worker
            channel._opened.popitem()[1]._end()
        with room._files.looking:  # and its watch of the disk
            room._files.kept.clear()
        while self._hooks:  # so do the hooks of a trainer whose peer has died
            self._hooks.pop().close()
        for module, name, value in (
            (calls, "_inside", []),
            (run, "before_next", []),
            (calls, "_numbers", defaultdict(count)),
            (bringing, "indexes", {}),
            (resumption, "_calls", Counter()),
            (set_up, "of_process", set_up.SetUp()),
            (script_files, "_changed_later", []),
            (resuming, "_earlier", resuming._Earlier()),
        ):
            self._monkeypatch.setattr(module, name, value)
        file_events._guards.clear()
        set_up.watch()

    def said(self, *words):
        """Return the texts of these messages to the launcher, since the last failure."""
        self.verdicts += self._messages()
        return [text for word, _, text in self.verdicts if word in words and text]

    def goes_back(self, run, script, match):
        """Run a round whose rescue does not fit, and set that aside as the launcher would. Return its last line."""
        with pytest.raises((SystemExit, RuntimeError), match=match) as end:
            exec("run(script)", {"run": run, "script": script})
        training = self.said("resumes")[-1]
        assert self.said("unfit")
        self.restart()
        self.verdicts = []
        keeping.set_aside_on_disk(training, 0)
        Folder(Path(training)).drop()
        return str(end.value)

    def steps_aside(self, run, script):
        """Run a round that must not resume, and leave all trainings aside as the launcher would. Return the cause."""
        with pytest.raises(SystemExit, match="must not resume"):
            exec("run(script)", {"run": run, "script": script})
        (why,) = self.said("unfit")
        self.restart()
        self.verdicts = []
        for folder in nearby.trainings_near(Path.cwd()):
            for slot in self.slots:
                slot.erase()
            keeping.set_aside_on_disk(str(folder.stem), 0)
            disk.move_rescue_aside(folder)
            disk.leave_aside(folder)
        set_up.of_process.changed.clear()
        return why.removeprefix(STEPPING_ASIDE)

    def ends(self, run, script):
        """Run a round that ends the job with 92, and return the cause."""
        with pytest.raises(SystemExit, match="waits"):
            exec("run(script)", {"run": run, "script": script})
        (why,) = self.said("in doubt")
        assert not self.said("unfit")
        return why

    def fail(self, run, script):
        """Run a script until it breaks, and rescue it."""
        with pytest.raises(Broken):  # as a module, or a test's `for` over rounds would count as one of the script
            exec("run(script)", {"run": run, "script": script})
        for it in channel._opened.values():  # `hold` would stop a side thread that is behind, for ever
            it.thread.submit(bool).result()
        if (holder := launcher_link._worker.holder) is not None:
            holder.arrive()
            holder.answer("hold")
            self.answer = self._messages()[-1]
            if self.answer[0] == "holds":
                holder.answer("write")
                assert self._messages()[-1][0] == "saved"
        self._messages()
        self.verdicts = []
        self.restart()

    def resume(self, run, breaks_at, make=Script, later=(), *, starts_afresh=False):
        """Return the script of the last round, which has ended as one without --rescue. `later`: more breaks."""
        with self._monkeypatch.context() as patch:
            patch.setattr(launcher_link, "is_open", lambda: False)
            run(plain := make())
        wanted = plain.result()
        set_up.of_process.changed.clear()
        for it in (breaks_at, *later):
            self.fail(run, make(it))
        run(second := make())
        assert second.result() == wanted
        may_start_afresh = starts_afresh or not self.slots
        assert "resuming from" in self._caplog.text or may_start_afresh, "it has only trained again from its beginning"
        assert not self.said("differs")
        return second


@pytest.fixture
def gradients(monkeypatch):
    """The launcher has asked for the check of the gradients. Return the words that it shares with the worker."""
    page = SimpleNamespace(words=defaultdict(int, {Word.BAD_NUMBERS: BadNumbers.RETRY}))
    monkeypatch.setattr(non_finite, "mine", SimpleNamespace(page=lambda: page))
    return page.words


def _use_steady_clock(monkeypatch):
    """Let CPU time pass only in comparisons, and equally in each slice. The same slices then have their turn in each
    run, and no value is too slow on a busy machine."""
    spent, plan = SimpleNamespace(slices=0), Sweep.plan

    def clock():
        return spent.slices * SLICE_S

    def counted(comparison):
        def find(at):
            spent.slices += 1
            return comparison.find(at)

        return comparison._replace(find=find)

    monkeypatch.setattr(Sweep, "plan", lambda sweep, comparisons: plan(sweep, map(counted, comparisons)))
    monkeypatch.setattr(time, "thread_time", clock)
    monkeypatch.setattr(meter, "Budget", partial(meter.Budget, clock=clock))
    for limit in ("START_S", "EPOCH_S"):  # the audits of a start and of an epoch compare all data
        monkeypatch.setattr(meter, limit, 100)


@pytest.fixture
def job(worker, monkeypatch, caplog):
    monkeypatch.chdir(worker.path.parent)
    _use_steady_clock(monkeypatch)
    monkeypatch.setattr(pace, "FREE_S", 60)  # each step is copied, also on a busy machine
    monkeypatch.setattr("rdzv.rescue.worker.data.reading_time.LEAST_S", 20)  # there, a loader may need seconds
    monkeypatch.setattr(launcher_link, "end_worker", sys.exit)
    monkeypatch.setattr(launcher_link, "wait_for_stop", partial(sys.exit, "it waits"))
    stock = torch.serialization._open_zipfile_writer  # the launcher's hook
    monkeypatch.setattr(torch.serialization, "_open_zipfile_writer", partial(observer.open_archive, stock))
    monkeypatch.setattr(observer, "_pages", [None])
    made = Job(worker.messages, monkeypatch, caplog)
    made.restart()
    opened = list(made.slots)
    yield made
    made.restart()
    file_events.stop()
    pressure.stop()
    for thread in threading._enumerate():
        if thread.name == "rdzv-shard-write":
            thread.join()
    for fd in (made.records, *(it.fd for it in opened)):
        os.close(fd)
