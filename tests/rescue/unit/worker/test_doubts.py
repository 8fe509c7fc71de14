"""No job trains on in doubt: the files of any writer count, and a rescue that is off does nothing."""

import json
import logging
import os
import shutil
import tempfile
from itertools import count, islice
from pathlib import Path
from types import SimpleNamespace

import filelock
import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, Sampler

import rdzv
from rdzv.api import worker
from rdzv.rescue.storage.places import nearby
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.identity import loop_items
from rdzv.rescue.worker.process import openers
from tests.rescue.unit.worker import gaps
from tests.rescue.unit.worker.gaps import each_driver, lightning, loop, resumed_steps, trainer
from tests.rescue.unit.worker.loop_job import Notes, Script
from tests.support.slow import slow

pytestmark = [
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("gaps"),
]


def as_script(run):
    exec("run(script)", {"run": run, "script": (script := Script())})
    return script


def give_trainings(monkeypatch, **more):
    """Name the earlier trainings to the next round, as the launcher does."""
    stems = [str(folder.stem) for folder in nearby.trainings_near(Path.cwd())]
    monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"interval_s": 60, "trainings": stems, **more}))


def append(script, path="rows.csv"):
    with Path(path).open("a") as file:
        print(script.state.step, file=file)


# ---------------------------------------------------------------------------------------------------- logs


@each_driver
def test_a_header_that_replaces_appended_rows_steps_aside(job, caplog, train):
    def run(script):
        Path("rows.csv").write_text("step\n")
        train(script, append)

    job.fail(run, Script(("begin", 18)))
    assert "will step aside: the script changes rows.csv" in caplog.text
    assert "the script changes rows.csv before a training" in job.steps_aside(run, Script())


def with_open_log(train, mode, *, reads):
    def run(script):
        with Path("rows.csv").open(mode) as file:
            train(script, lambda script: print(script.state.step, file=file))
        return reads and Path("rows.csv").read_text()

    return run


@each_driver
@pytest.mark.parametrize("mode", ["w", "a"])
def test_a_log_that_is_opened_once_and_never_read_stays_a_log(job, caplog, train, mode):
    run = with_open_log(train, mode, reads=False)
    job.fail(run, Script(("begin", 18)))
    assert (as_script(run).state.step, resumed_steps(caplog)) == (40, [14])


def test_the_read_of_an_emptied_log_steps_aside(job):
    run = with_open_log(loop, "w", reads=True)
    job.fail(run, Script(("begin", 18)))
    assert job.steps_aside(run, Script()) == "the script reads rows.csv, whose rows a restart has changed"
    as_script(run)
    assert Path("rows.csv").read_text().split() == list(map(str, range(1, 41)))


def test_a_log_that_a_step_opens_counts_only_if_it_is_read(job):
    def run(script):
        files = Notes()

        def write(script):
            if not files:
                files.append(Path("rows.csv").open("w"))  # noqa: SIM115
            print(script.state.step, file=files[0])

        try:
            loop(script, write)
        finally:
            files[0].close()
        steps.append(script.state.step)
        Path("rows.csv").read_text()

    steps = Notes()
    job.fail(run, Script(("begin", 15)))
    assert "whose rows a restart has changed" in job.steps_aside(run, Script())
    assert steps == [40]


def reading_appended(script):
    loop(script, append)
    Path("rows.csv").read_text()


@pytest.mark.parametrize("run", [reading_appended, with_open_log(loop, "a", reads=True)])
def test_the_read_of_repeated_rows_ends_the_job(job, run):
    job.fail(run, Script(("begin", 18)))
    job.fail(run, Script(("begin", 24)))  # this resume repeats no row
    assert job.ends(run, Script()) == "the script reads rows.csv, which has some rows twice"


def test_a_log_without_repeated_rows_may_be_read(job):
    job.fail(reading_appended, Script(("begin", 14)))
    as_script(reading_appended)
    assert Path("rows.csv").read_text().split() == list(map(str, range(1, 41)))


def test_an_inexact_job_reads_them(job, monkeypatch):
    job.fail(reading_appended, Script(("begin", 18)))
    give_trainings(monkeypatch, is_inexact=True)
    as_script(reading_appended)
    assert job.said("differs") == ["the script reads rows.csv, which has some rows twice"]


def by_epochs(top):
    def run(script):
        for epoch in rdzv.epochs(script.state, range(2)):
            with top(epoch) as file:
                for index, _ in rdzv.batches(script.state, range(20)):
                    script.learn(torch.rand(2, 4))
                    file.write(str(index))

    return run


def test_the_top_of_an_epoch_does_not_empty_its_file(job, caplog):
    run = by_epochs(lambda epoch: Path(f"epoch{epoch}.txt").open("w"))  # noqa: SIM115
    job.fail(run, Script(("begin", 37)))
    assert "will step aside: the top of an epoch changes epoch0.txt" in caplog.text
    assert "the top of an epoch changes epoch1.txt" in job.steps_aside(run, Script())
    assert Path("epoch1.txt").read_text().startswith("0123")


@pytest.mark.parametrize("is_same", [True, False])
def test_the_top_may_write_the_same_bytes_again(job, is_same):
    def top(epoch):
        Path("status").write_text(f"{epoch} {is_same or os.urandom(8)}")
        return Path(os.devnull).open("w")

    job.fail(by_epochs(top), Script(("begin", 37)))
    if is_same:
        assert as_script(by_epochs(top)).state.step == 40
    else:
        assert "the top of an epoch changes status" in job.steps_aside(by_epochs(top), Script())


@pytest.mark.parametrize(
    ("version", "reads", "cause"),
    [
        (None, False, ""),
        (None, True, "the script reads logs/lightning_logs/version_1/metrics.csv"),
        (0, False, "the script changes logs/lightning_logs/version_0/metrics.csv"),
    ],
)
def test_the_log_folder_of_a_trainer(job, version, reads, cause):
    from pytorch_lightning.loggers import CSVLogger

    def run(script):
        logger = CSVLogger("logs", version=version, flush_logs_every_n_steps=1)

        def log(script):  # a new column lets the logger read its file
            logger.log_metrics({f"column {script.state.step // 10}": 1}, step=script.state.step)

        lightning(script, log, logger=logger)
        return reads and Path(logger.log_dir, "metrics.csv").read_text()

    job.fail(run, Script(("begin", 18)))
    assert job.steps_aside(run, Script()).startswith(cause) if cause else as_script(run).state.step == 40


def test_locks_temporary_files_and_devices_never_count(job, caplog):
    def write(script=None):
        with filelock.FileLock("guard"), tempfile.TemporaryDirectory(dir=".") as folder:
            for path in ("train.lock", "part.tmp", os.devnull, f"{folder}/rows", "__pycache__/train.pyc"):
                Path(path).write_bytes(os.urandom(8))
                Path(path).read_bytes()

    def run(script):
        Path("__pycache__").mkdir(exist_ok=True)
        write()
        loop(script, write)

    job.fail(run, Script(("begin", 18)))
    assert (as_script(run).state.step, resumed_steps(caplog)) == (40, [14])
    assert "step aside" not in caplog.text


@pytest.mark.parametrize(
    ("module", "opener"),
    [
        ("torch._inductor.codecache", "CACHE"),
        ("triton.runtime.cache", "CACHE"),
        ("datasets.arrow_writer", "CACHE"),
        ("datasets.io.json", "SCRIPT"),
        ("mlflow.utils.file_utils", "LOGGER"),
        ("pandas.io.common", "SCRIPT"),
    ],
)
def test_whose_file_it_is(module, opener):
    assert eval("find()", {"__name__": module, "find": openers.of_this_call}).name == opener


@pytest.mark.parametrize("mode", ["w", "a"])
def test_a_file_of_logging_is_a_log_and_is_named_if_a_restart_has_emptied_it(job, caplog, monkeypatch, mode):
    monkeypatch.setattr(launcher_link, "_is_wanted", lambda _: True)

    def run(script):
        handler = logging.FileHandler("train.log", mode)
        try:
            loop(script, lambda _: handler.handle(logging.makeLogRecord({"msg": "row"})))
        finally:
            handler.close()

    job.fail(run, Script(("begin", 18)))
    assert (as_script(run).state.step, resumed_steps(caplog)) == (40, [14])
    assert ("a restart has emptied the log train.log" in "".join(job.said("alert"))) == (mode == "w")


@pytest.mark.parametrize("has_pid", [True, False])
def test_a_file_with_the_id_of_its_process_gets_no_forecast(job, caplog, has_pid):
    path = Path(f"events.{os.getpid() if has_pid else 'all'}.0")

    def run(script):
        path.write_text("head")
        loop(script, lambda _: path.open("a").close())

    job.fail(run, Script(("begin", 18)))
    assert ("will step aside" in caplog.text) != has_pid


def test_a_loop_without_updates_is_named_after_its_first_epoch(job, caplog):
    def run(script):
        for epoch in rdzv.epochs(script.state, range(3)):
            assert ("it has made no update" in caplog.text) == (epoch > 1)
            for _ in rdzv.batches(script.state, range(2)) if epoch else ():
                pass

    as_script(run)


# ---------------------------------------------------------------------------------------------------- exit code 92


def unseeded(script):
    loop(script, lambda script: script.model[2].bias.data.add_(np.random.default_rng().random()))


def test_the_second_time_for_one_cause_ends_the_job(job, monkeypatch):
    job.fail(unseeded, Script(("begin", 18)))
    assert job.steps_aside(unseeded, Script()).startswith("the resume differs in the computation: step 16")
    give_trainings(monkeypatch)
    job.fail(unseeded, Script(("begin", 18)))
    assert job.ends(unseeded, Script()).startswith("the resume differs")


def with_checkpoint(saves_at):
    def run(script):
        if os.path.exists("last.pt"):
            script.optimizer.load_state_dict(torch.load("last.pt"))
        with Path("rows.csv").open("w") as file:

            def write(script):
                print(script.state.step, file=file)
                if script.state.step == saves_at:
                    torch.save(script.optimizer.state_dict(), "last.pt")

            loop(script, write)
        Path("rows.csv").read_text()

    return run


def test_a_late_doubt_ends_a_job_whose_script_has_loaded_a_checkpoint(job):
    job.fail(with_checkpoint(3), Script(("begin", 18)))
    assert "rows.csv" in job.ends(with_checkpoint(3), Script())


def test_so_does_one_whose_script_loads_a_checkpoint_only_afterwards(job, monkeypatch):
    job.fail(with_checkpoint(30), Script(("begin", 18)))
    job.steps_aside(with_checkpoint(30), Script())
    give_trainings(monkeypatch)
    assert "rows.csv" in job.ends(with_checkpoint(30), Script())


# ---------------------------------------------------------------------------------------------------- off


def test_a_trainer_that_is_not_saved_gets_no_checkpoint_unasked(job, caplog):
    from pytorch_lightning import Callback
    from pytorch_lightning.callbacks import ModelCheckpoint

    class Recipe(Callback):
        def on_save_checkpoint(self, trainer, module, checkpoint):
            checkpoint["recipe"] = SimpleNamespace()

        def on_load_checkpoint(self, *_):
            pytest.fail("the script has asked for no checkpoint")

    def run(script):
        callbacks = [Recipe(), ModelCheckpoint("saved", every_n_train_steps=2)]
        lightning(script, callbacks=callbacks, enable_checkpointing=True)

    job.fail(run, Script(("begin", 18)))
    assert "--rescue cannot save this training" in caplog.text
    assert as_script(run).state.step == 40
    assert "resuming" not in caplog.text


def test_a_trainer_gets_no_snapshot_from_before_that_line(job, caplog):
    def run(script):
        trainer(script, lambda script: script.state.step == 16 and launcher_link._worker.holder.give_up("it is odd"))

    job.fail(run, Script(("begin", 18)))
    as_script(run)
    assert "resuming" not in caplog.text


# ---------------------------------------------------------------------------------------------------- former limits


@pytest.mark.parametrize(("mode", "is_off"), [("w+", True), ("r+", False), ("r", False)])
def test_a_training_that_writes_to_a_mapped_file_is_not_saved(job, caplog, mode, is_off):
    def run(script):
        scores = np.memmap("scores", mode=mode, shape=4)
        loop(script, lambda _: is_off and np.add(scores, 1, out=scores) is None)

    Path("scores").write_bytes(bytes(4))
    os.utime("scores", (0, 0))
    job.fail(run, Script(("begin", 18)))
    as_script(run)
    assert ("it writes to scores, which is mapped" in caplog.text, resumed_steps(caplog)) == (is_off, [14][is_off:])


def test_a_repeated_step_rotates_no_checkpoint_twice(job):
    def rotate(script):
        if script.state.step in (3, 16):
            if os.path.exists("last.npy"):
                os.rename("last.npy", "previous.npy")
            np.save("last.npy", script.state.step)

    job.fail(lambda script: loop(script, rotate), Script(("begin", 18)))
    assert "a repeated step reads last.npy" in job.steps_aside(lambda script: loop(script, rotate), Script())
    assert (np.load("previous.npy"), np.load("last.npy")) == (3, 16)


@each_driver
def test_a_folder_that_only_the_training_makes_steps_aside(job, train):
    starts = count(160137)

    def run(script):
        folder = f"runs/20270104-{next(starts)}"

        def save(script):
            if script.state.step == 3:
                os.makedirs(folder)
                torch.save(1, f"{folder}/best.pt")

        train(script, save)

    job.fail(run, Script(("begin", 18)))
    assert "which the script now calls runs/20270104-160138/best.pt" in job.steps_aside(run, Script())


def test_another_estimate_of_a_loop_s_steps_steps_aside(job):
    def run(script):
        for _ in rdzv.batches(script.state, range(40 if script.breaks_at else 41)):
            script.learn(torch.rand(2, 4))

    job.fail(run, Script(("begin", 18)))
    assert "the loop's range ends at 41 instead of 40" in job.steps_aside(run, Script())


def test_a_split_of_any_kind_steps_aside_also_without_a_record_of_the_step(job):
    def run(script):
        rows = torch.linspace(0, 9, 320).view(-1, 4)[:: 2 if script.breaks_at else 1][:40]
        for _, batch in rdzv.batches(script.state, DataLoader(rows, 2)):
            script.learn(batch)

    job.fail(run, Script(("begin", 8)))
    os.ftruncate(job.records, 0)
    assert "step 5 on rank 0 has another batch" in job.steps_aside(run, Script())


@pytest.mark.parametrize("train", [trainer, slow(lightning)])
@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [(7, 8, False), (7, 7, True), ("/tmp/job-1/a.png", "/tmp/job-2/a.png", True), ("/tmp/a.png", "/tmp/b.png", False)],
)
def test_other_samples_need_no_record_of_a_step(job, monkeypatch, caplog, train, first, second, is_same):
    class Rows(torch.utils.data.Dataset):
        def __init__(self):
            self.rows = rows
            self.sources = [source] * len(rows)

        def __len__(self):
            return len(self.rows)

        def __getitem__(self, index):
            return self.rows[index]

    rows = gaps.rows()
    monkeypatch.setattr(gaps, "rows", Rows)
    source = first
    job.fail(train, Script(("begin", 18)))
    os.ftruncate(job.records, 0)
    source = second
    if is_same:
        assert (as_script(train).state.step, resumed_steps(caplog)) == (40, [14])
    else:
        assert job.steps_aside(train, Script()) == "since the last round, the data has other samples"


def in_a_folder(train, name):
    def run(script):
        folder = Path(name())
        exec("folder.mkdir(parents=True, exist_ok=True)", {"__name__": "__main__", "folder": folder})

        def save(script):
            if script.state.step in (3, 16):
                (folder / "3.npy").unlink(missing_ok=True)
                np.save(folder / f"{script.state.step}.npy", 1)

        train(script, save)

    return run


@each_driver
@pytest.mark.parametrize("second", ["runs/1", "runs/2"])
def test_a_folder_that_is_gone_steps_aside(job, train, second):
    run = in_a_folder(train, iter(["runs/1", second]).__next__)
    job.fail(run, Script(("begin", 15)))
    shutil.rmtree("runs")
    job.restart()  # the removal is no part of the set-up
    assert job.steps_aside(run, Script()) == "the training has written runs/1/3.npy, whose folder is gone"


@pytest.mark.parametrize("second", ["runs/1", "runs/2"])
def test_a_file_that_a_later_step_has_removed_is_no_loss(job, caplog, second):
    run = in_a_folder(loop, iter(["runs/1", second]).__next__)
    job.fail(run, Script(("begin", 18)))
    assert (as_script(run).state.step, resumed_steps(caplog)) == (40, [14])


def plainly(run, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(launcher_link, "is_open", lambda: False)
        script = as_script(run)
    Path("last.pt").unlink(missing_ok=True)
    return script


def ends_right(job, monkeypatch, run, *breaks):
    """Assert that a job has the weights of a run without a failure, whether it resumes or steps aside."""
    wanted = plainly(run, monkeypatch).result()[0]

    def or_plainly(script):
        try:
            run(script)
        except SystemExit:
            job.steps_aside(lambda _: launcher_link.end_worker("must not resume"), None)
            run(script := Script(script.breaks_at))
        results.append(script.result()[0])

    results = Notes()
    for step in breaks:
        job.fail(or_plainly, Script(("begin", step)))
    as_script(or_plainly)
    assert results == [wanted]


def save(script, **more):
    states = {"model": script.model.state_dict(), "optimizer": script.optimizer.state_dict()}
    torch.save(states | more | {"step": script.state.step, "random": torch.get_rng_state()}, "last.pt")


def load(script):
    if not os.path.exists("last.pt"):
        return {}
    saved = torch.load("last.pt")
    script.model.load_state_dict(saved["model"])
    script.optimizer.load_state_dict(saved["optimizer"])
    script.state.step = saved["step"]
    torch.set_rng_state(saved["random"])
    return saved


class Skipping(Sampler):
    def __init__(self, start):
        self.start = start

    def __iter__(self):
        return iter(range(self.start, 80))


def test_a_custom_sampler_does_not_skip_twice(job, monkeypatch):
    def run(script):
        sampler = Skipping(2 * load(script).get("step", 0))
        loader = DataLoader(torch.linspace(0, 9, 320).view(-1, 4), 2, sampler=sampler, generator=torch.Generator())
        for _, batch in rdzv.batches(script.state, loader):
            script.learn(batch)
            if script.state.step == 3:
                save(script)

    ends_right(job, monkeypatch, run, 18)


class Config(dict):
    __getattr__ = dict.__getitem__


@pytest.mark.parametrize(
    ("epochs", "formula"),
    [("3", "index + 1 + cfg.start - 1"), ("3", "cfg['start'] + index"), ("3 - start", "add(index)")],
)
def test_a_shifted_epoch_leaves_none_out(job, monkeypatch, epochs, formula):
    source = f"""def run(script):
    start = load(script).get("start", 0)
    cfg, add = Config(start=start), start.__add__
    for index in rdzv.epochs(script.state, range({epochs})):
        epoch = {formula}
        if epoch == 3:
            break
        for _ in rdzv.batches(script.state, range(10)):
            script.learn(torch.rand(2, 4) + epoch)
        save(script, start=epoch + 1)
"""
    exec(source, found := dict(globals()))
    ends_right(job, monkeypatch, found["run"], 18)


@pytest.mark.parametrize("kind", [dict, SimpleNamespace, Config])
def test_the_items_of_a_sweep_differ_in_their_members(kind):
    relu, same, tanh = (
        loop_items.item_of("config", kind(activation=it)) for it in (torch.relu, torch.relu, torch.tanh)
    )
    assert relu.equals(same)
    assert not relu.equals(tanh)
    assert relu.equals(relu._replace(text=f"a {kind.__name__}", digest=""))  # as 0.12 has stored it


class Counting(IterableDataset):
    def __iter__(self):
        self.at = 0
        return self

    def __next__(self):
        self.at += 1
        if self.at > 40:
            raise StopIteration
        return torch.full((4,), self.at / 10)


def stateful(data, wrap=lambda loader: loader, **options):
    from torchdata.stateful_dataloader import StatefulDataLoader

    def run(script):
        loader = StatefulDataLoader(data(), 2, **options)
        for _ in rdzv.epochs(script.state, range(3)):
            for _, batch in rdzv.batches(script.state, wrap(loader)):
                script.learn(batch)

    return run


class Expression(IterableDataset):
    def __iter__(self):
        return (torch.full((4,), at / 10) for at in range(40))


@pytest.mark.parametrize("data", [Counting, Expression])
@pytest.mark.parametrize("breaks", [(18,), slow((26,)), (6, 17)])
def test_a_stateful_loader_over_an_iterator_leaves_no_sample_out(job, monkeypatch, caplog, data, breaks):
    ends_right(job, monkeypatch, stateful(data), *breaks)
    assert len(resumed_steps(caplog)) == len(breaks)


@pytest.mark.parametrize("breaks_at", [slow(4), 14, slow(16)])
@pytest.mark.parametrize("wrap", [lambda loader: islice(loader, 6), lambda loader: (batch for batch in loader)])
def test_a_wrapped_stateful_loader_with_persistent_workers(job, monkeypatch, wrap, breaks_at):
    run = stateful(lambda: Script().samples, wrap, shuffle=True, num_workers=1, persistent_workers=True)
    ends_right(job, monkeypatch, run, breaks_at)
