"""The processes of a loader augment each sample after a rescue as they would have without one."""

import gc
import itertools
import multiprocessing.connection
import random

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import rdzv
from rdzv.rescue.observer import data_state
from rdzv.rescue.worker.data import processes
from tests.rescue.unit.worker.data_sets import (
    CACHES,
    CARRIED,
    KINDS,
    LEFT_OUT,
    OF_PROCESSES,
    ROWS,
    end_loader_processes,
    stacked,
)
from tests.rescue.unit.worker.loop_job import Script
from tests.rescue.unit.worker.scripts import read_ahead
from tests.support.slow import slow


class Noise:
    def __init__(self):
        self.parts = [np.random.default_rng(1)]

    def __call__(self, rows):
        drawn = torch.rand(1) + random.random() + np.random.rand() + self.parts[0].random()
        return torch.stack(rows) + drawn + get_worker_info().id + get_worker_info().seed % 7


class Stream(IterableDataset):
    def __iter__(self):
        return (torch.rand(4) for _ in range(6 + 2 * get_worker_info().id))


def by_epochs(script, loader, wrap=lambda it: it):
    for _ in rdzv.epochs(script.state, range(3)):
        for _, batch in rdzv.batches(script.state, wrap(loader)):
            script.learn(batch)


def by_steps(script, loader):
    batches = (it for _ in range(3) for it in loader)
    for _ in rdzv.batches(script.state, range(20)):
        script.learn(next(batches))


LOOPS = {
    "epochs": by_epochs,
    "ahead": lambda *it: by_epochs(*it, read_ahead),
    "cut": lambda *it: by_epochs(*it, lambda loader: (at for _, at in zip(range(5), loader, strict=False))),
    "steps": by_steps,
}
CASES = [
    ("ahead", "shuffled", True),
    *(slow(loop, "stream", is_persistent) for loop in LOOPS for is_persistent in (False, True)),
]


def runner(loop, data, is_persistent):
    def run(script):
        rows, options = Stream() if data == "stream" else torch.rand(ROWS, 4), {"persistent_workers": is_persistent}
        loader = DataLoader(rows, 2, shuffle=data == "shuffled", num_workers=2, collate_fn=Noise(), **options)
        try:
            LOOPS[loop](script, loader)
        finally:
            if is_persistent:
                loader._iterator._shutdown_workers()  # they hold the launcher's socket

    return run


@pytest.mark.parametrize(("loop", "data", "is_persistent"), CASES)
def test_they_draw_the_same_numbers_after_failures_all_over_an_epoch(job, caplog, loop, data, is_persistent):
    run = runner(loop, data, is_persistent)
    for step in (1, 6, 7, 10):
        job.fail(run, Script(("backward", step)))
    job.resume(run, ("backward", 13))
    assert ["resuming" in it for it in caplog.messages] == [True] * 5


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*set_vital")
@pytest.mark.parametrize("kind", ["pair", "stateful"])
def test_other_loaders_draw_the_same_numbers_again(job, kind):
    def run(script):
        make = DataLoader if kind == "pair" else pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader
        one, other = (make(script.samples, 2, num_workers=2, collate_fn=Noise()) for _ in range(2))
        by_epochs(script, one, lambda it: map(torch.sub, it, other) if kind == "pair" else it)

    job.resume(run, ("backward", 9))


def test_too_many_are_named_before_any_failure(job, caplog, monkeypatch):
    monkeypatch.setattr(processes, "PROCESSES_MAX", 1)
    runner("epochs", "shuffled", is_persistent=True)(Script())
    assert ["the 2 loader processes of this job draw" in it for it in caplog.messages] == [True]


def test_the_processes_of_a_broken_loop_end_without_a_garbage_collection(job, request):
    request.addfinalizer(gc.enable)
    gc.disable()
    others = set(multiprocessing.active_children())
    for step in (1, 6):  # the second round has resumed
        job.fail(keeping("mixup", is_persistent=False, loop="steps"), Script(("backward", step)))
    for process in set(multiprocessing.active_children()) - others:  # the thread of the last copy may still run
        assert multiprocessing.connection.wait([process.sentinel], 60)


def keeping(kind, is_persistent, loop="epochs", **options):
    def run(script):
        rows = KINDS[kind]()
        options.update(num_workers=2, persistent_workers=is_persistent, worker_init_fn=getattr(rows, "start", None))
        loader = DataLoader(rows, 2, collate_fn=stacked, **options)
        try:
            LOOPS[loop](script, loader)
        finally:
            if is_persistent:
                loader._iterator._shutdown_workers()

    return run


def first_is_fast(kinds, persistence=(True, False)):
    cases = enumerate(itertools.product(kinds, persistence))
    return [pytest.param(*it, marks=pytest.mark.slow if at else ()) for at, it in cases]


@pytest.mark.parametrize(
    ("kind", "is_persistent"),
    [*first_is_fast([*CARRIED, *OF_PROCESSES], [True]), *(slow(kind, False) for kind in OF_PROCESSES)],
)
def test_what_a_data_set_changes_goes_on(job, caplog, kind, is_persistent):
    job.fail(run := keeping(kind, is_persistent, shuffle=True), Script(("backward", 8)))
    job.resume(run, ("backward", 12))
    assert ["resuming" in it for it in caplog.messages] == [False] * (kind in CACHES) + [True] * 2


@pytest.mark.parametrize(("kind", "is_persistent"), first_is_fast([*LEFT_OUT, "shared", "sharedcounts"]))
def test_what_cannot_be_carried_is_named_and_sends_the_job_back_if_it_matters(
    job, caplog, request, kind, is_persistent
):
    request.addfinalizer(end_loader_processes)  # they have the socket of the launcher
    job.fail(run := keeping(kind, is_persistent, shuffle=True), Script(("backward", 19)))
    assert (named := LEFT_OUT.get(kind, "`dataset.calls`")) in caplog.messages[0]
    assert "not carried" in caplog.text
    if kind in ("mosaic", "advancing"):
        assert named in job.steps_aside(run, Script())
    else:
        job.resume(run, ("backward", 20))


@pytest.mark.slow
@pytest.mark.parametrize("is_persistent", [False, True])
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("kind", ["lazy", "mixup"])
def test_batches_with_the_same_indexes_get_their_own_state(job, kind, loop, is_persistent):
    run = keeping(kind, is_persistent, loop, sampler=[0, 1] * 7)
    for step in (1, 6, 7, 10):
        job.fail(run, Script(("backward", step)))
    job.resume(run, ("backward", 13))


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "loop"), [("passes", "epochs"), ("eager", "epochs"), ("eager", "cut")])
def test_a_persistent_stream_begins_each_epoch_as_it_did(job, caplog, kind, loop):
    job.resume(keeping(kind, True, loop, drop_last=True), ("backward", 11))
    assert ["resuming" in it for it in caplog.messages] == [True]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_a_persistent_stream_goes_on_in_processes_that_are_not_forked(job, method):
    job.resume(keeping("eager", True, drop_last=True, multiprocessing_context=method), ("backward", 11))


@pytest.mark.slow
def test_too_many_processes_keep_their_changes(job, caplog, monkeypatch):
    monkeypatch.setattr(processes, "PROCESSES_MAX", 1)
    job.resume(keeping("schedule", is_persistent=False), ("backward", 12))
    assert ["resuming" in it for it in caplog.messages] == [True]


@pytest.mark.slow
def test_a_shared_value_that_the_loop_sets_goes_on(job, caplog):
    def run(script):
        loader = DataLoader(rows := KINDS["level"](), 2, num_workers=1)
        for _ in rdzv.epochs(script.state, range(3)):
            for _, batch in rdzv.batches(script.state, loader):
                script.learn(batch)
            rows.level.value += script.model[0].bias.sum().item()

    job.resume(run, ("backward", 17))
    assert ["resuming" in it for it in caplog.messages] == [True]


@pytest.mark.slow
def test_a_cache_whose_samples_change_is_carried(job):
    job.resume(keeping("spoiled", True, shuffle=True), ("backward", 12))


@pytest.mark.parametrize(
    "kind", ["mixup", *(slow(it) for it in ("schedule", "opened", "declared", "seeding", "parts"))]
)
def test_a_batch_that_a_wrapper_has_read_ahead_gets_the_state_that_it_had(job, caplog, kind):
    def run(script):
        by_epochs(script, DataLoader(KINDS[kind](), 2, shuffle=True), read_ahead)

    for step in (1, 2, 7, 10):
        job.fail(run, Script(("backward", step)))
    job.resume(run, ("backward", 13))
    assert ["resuming" in it for it in caplog.messages] == [True] * 5


def test_a_process_notices_that_a_huge_array_is_overwritten():
    state = data_state.DataState({"dataset": {"rows": (rows := np.zeros(99_999))}}, is_process=True)
    assert state.read(is_audit=True) == b""
    rows[:100] = 1
    state.read(is_audit=False)
    assert list(state.left_out) == ["dataset.rows"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["seeding", "images", "tokenizing", "transformed", "global", "guarded"])
def test_a_data_set_in_the_loops_own_process_goes_on(job, kind):
    job.resume(lambda it: by_epochs(it, DataLoader(KINDS[kind](), 2, collate_fn=stacked)), ("backward", 10))


@pytest.mark.slow
@pytest.mark.parametrize("step", [7, 10])
def test_a_data_set_that_only_accelerate_has_goes_on(job, step):
    from accelerate import Accelerator

    def run(script):
        by_epochs(script, Accelerator(cpu=True).prepare(DataLoader(KINDS["mixup"](), 2, shuffle=True)))

    job.resume(run, ("backward", step))


def at_the_top(script, rows, loader):
    for _ in rdzv.epochs(script.state, range(3)):
        rows.level = script.model[0].bias.sum().item()
        for _, batch in rdzv.batches(script.state, loader):
            script.learn(batch)


def in_place(script, rows, loader):
    rows.level = torch.zeros(4)
    for epoch in rdzv.epochs(script.state, range(3)):
        rows.level.fill_(epoch)
        for _, batch in rdzv.batches(script.state, loader):
            script.learn(batch)


def before_a_new_iterator(script, rows, loader):
    batches = iter(loader)
    for step, _ in rdzv.batches(script.state, range(20)):
        if step and step % len(loader) == 0:
            rows.epoch += 1
            batches = iter(loader)
        script.learn(next(batches))


def in_each_step(script, rows, loader):
    batches = (it for _ in range(3) for it in loader)
    for step, _ in rdzv.batches(script.state, range(20)):
        rows.level = step / 10
        script.learn(next(batches))


@pytest.mark.parametrize("is_persistent", [False, slow(True)])
@pytest.mark.parametrize("loop", [before_a_new_iterator, slow(at_the_top), slow(in_place), slow(in_each_step)])
def test_processes_get_the_data_set_that_they_were_forked_with(job, caplog, loop, is_persistent):
    def run(script):
        loader = DataLoader(rows := KINDS["curriculum"](), 2, num_workers=2, persistent_workers=is_persistent)
        try:
            loop(script, rows, loader)
        finally:
            end_loader_processes()

    job.fail(run, Script(("backward", 10)))
    job.resume(run, ("backward", 16))
    assert ["resuming" in it for it in caplog.messages] == [True] * 2


def relabelling(when, batches_of):
    def run(script):
        loader = DataLoader(rows := KINDS["labelled"](), 2, num_workers=1, persistent_workers=batches_of is None)

        def labels():
            return np.sin(np.arange(len(rows.labels)) * 1e4 * script.model[0].bias.sum().item())

        try:
            for _ in rdzv.epochs(script.state, range(3)):
                if when == "top":
                    rows.labels[:] = labels()
                for _, batch in rdzv.batches(script.state, loader if batches_of is None else batches_of(loader)):
                    script.learn(batch)
                    if when == "step":
                        rows.labels[:] = labels()
                if when == "end":
                    rows.labels[:] = labels()
                elif when == "replaced":
                    rows.labels = labels()
        finally:
            end_loader_processes()

    return run


@pytest.mark.parametrize("when", ["replaced", slow("top"), slow("step"), slow("end")])
def test_processes_get_the_large_arrays_of_their_epochs_beginning(job, caplog, when):
    run = relabelling(when, lambda it: it)
    for step in (3, 15):
        job.fail(run, Script(("backward", step)))
    job.resume(run, ("backward", 18))
    assert ["resuming" in it for it in caplog.messages] == [True] * 3


@pytest.mark.parametrize("when", ["step", "end"])
def test_a_generator_gets_the_large_array_that_it_took_its_order_from(job, when):
    def hardest_first(loader):
        for index in loader.dataset.labels[:7].argsort():
            yield torch.arange(8.0).view(2, 4).add(index).sin()

    job.resume(relabelling(when, hardest_first), ("backward", 17))


@pytest.mark.slow
def test_a_change_after_the_start_of_persistent_processes_has_no_limit(job, caplog, monkeypatch):
    monkeypatch.setattr(data_state, "BYTES_MAX", 100_000)
    job.resume(relabelling("replaced", None), ("backward", 17))
    assert ["resuming" in it for it in caplog.messages] == [True]


def test_a_generator_gets_the_models_buffer_that_it_took_its_order_from(job):
    def hardest_first(model):
        for index in model.scores[:7].argsort():
            yield torch.arange(8.0).view(2, 4).add(index).sin()

    def run(script):
        script.model.register_buffer("scores", torch.zeros(100_000))
        for _ in rdzv.epochs(script.state, range(3)):
            script.model.scores[:7] = torch.arange(7).mul(1e4 * script.model(torch.ones(2, 4)).sum().item()).sin()
            for _, batch in rdzv.batches(script.state, hardest_first(script.model)):
                script.learn(batch)

    job.resume(run, ("backward", 17))


class Tracker:
    def __init__(self, folder=None):
        self.folder, self.is_ready, self.count = folder, False, 0

    def log(self):
        if not self.is_ready:
            self.folder.mkdir()
            self.is_ready = True
        self.count += 1
        (self.folder / str(self.count)).touch()


TRACKER = Tracker()


def test_a_global_logger_keeps_its_count_and_sets_itself_up_again(tmp_path):
    def collate():
        TRACKER.log()

    saved = b""
    for name in ("first", "second"):
        TRACKER.__init__(tmp_path / name)
        (state := data_state.DataState({"collate_fn": collate})).put(saved)
        collate()
        saved = state.read(is_audit=True)
    assert [it.name for it in (tmp_path / "second").iterdir()] == ["2"]


def test_a_collator_that_is_a_method_of_the_model_has_the_attributes_that_it_uses():
    class Model(torch.nn.Linear):
        def draw(self):
            return self.noise.random()

        def collate(self):
            return self.draw()

    model = Model(1, 1)
    model.noise, model.losses = random.Random(0), []
    state = data_state.DataState({"collate_fn": model.collate}, is_process=True)
    model.losses.append(1.0)
    assert state.read(is_audit=True) == b""
    model.collate()
    saved, wanted = state.read(is_audit=False), model.collate()
    state.put(saved)
    assert model.collate() == wanted


def test_a_change_deep_in_nested_rows_is_carried_or_named(monkeypatch):
    rows, other = KINDS["chats"](), KINDS["chats"]()
    state = data_state.DataState({"dataset": rows}, is_process=True)
    rows.rows[7]["turns"][3]["text"] = "other"
    monkeypatch.setattr(state, "_bytes_max", 1000)
    data_state.DataState({"dataset": other}, is_process=True).put(state.read_whole())
    assert other.rows == rows.rows
    state.read(is_audit=True)
    assert [it[:12] for it in state.left_out] == ["dataset.rows"]


def test_a_loader_that_keeps_its_iterator_for_all_epochs_is_named(job, caplog):
    class Infinite(DataLoader):
        def __iter__(self):
            return itertools.islice(self.batches, 2)

    loader = Infinite(torch.rand(ROWS, 4), 2)
    loader.batches = DataLoader.__iter__(loader)
    by_epochs(Script(), loader)
    assert ["its Infinite keeps one iterator for all epochs" in it for it in caplog.messages] == [True]


class Row:
    def __init__(self, number):
        self.number = number


class Reshuffled:
    """Its process shuffles it once for each epoch that has begun."""

    def __init__(self):
        self.rows = list(map(Row, range(12)))
        self.epoch = 0
        self.wanted = multiprocessing.Value("i", 0)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        while self.epoch < self.wanted.value:
            self.epoch += 1
            random.Random(self.epoch).shuffle(self.rows)
        return torch.arange(4.0) * self.rows[index].number


@pytest.mark.parametrize("step", [7, 9])
def test_a_persistent_process_that_reshuffles_its_objects_resumes(job, step):
    def run(script):
        data = Reshuffled()
        loader = DataLoader(data, 2, num_workers=1, persistent_workers=True)
        for epoch in rdzv.epochs(script.state, range(3)):
            data.wanted.value = epoch + 1
            for _, batch in rdzv.batches(script.state, loader):
                script.learn(batch)

    job.resume(run, ("backward", step))
