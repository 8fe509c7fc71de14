"""A training resumes only with the files and the data of its saved step. Otherwise the job steps aside."""

import dataclasses
import os
import shutil
import tempfile
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch

import rdzv
from rdzv.rescue.worker.contract import Compared, Facts, Outcome, decide, first_changed, outcome
from rdzv.rescue.worker.drivers.loop import epoch_items
from rdzv.rescue.worker.process import written_files
from tests.rescue.unit.worker.gaps import each_driver, loop, resumed_steps
from tests.rescue.unit.worker.loop_job import Notes, Script

pytestmark = [
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("gaps"),
]
OTHER = Compared("a", "b")


@pytest.mark.parametrize(
    ("facts", "steps_aside"),
    [
        (Facts(), False),
        (Facts(changed_by_set_up="best.pt"), True),
        (Facts(changed_before="best.pt"), True),
        (Facts(changed_at_top="best.pt"), True),
        (Facts(changed_later="best.pt", has_ended=True), True),
        (Facts(changed_later="best.pt"), False),
        (Facts(epoch_item=OTHER), True),
        (Facts(epoch_item=Compared("", "b")), False),
        (Facts(difference="another loss"), True),
        (Facts(read_late="best.pt"), True),
        (Facts(uncopied="the disk is full"), True),
        (Facts(place=OTHER), True),
        (Facts(place=OTHER, is_alike=False), False),
    ],
)
def test_the_decision(facts, steps_aside):
    assert (decide(facts) is not None) == steps_aside


@pytest.mark.parametrize(
    ("facts", "usual", "with_checkpoint", "again", "inexact"),
    [
        (Facts(difference="another loss"), "STEPS_ASIDE", "STEPS_ASIDE", "ENDS_AGAIN", "TRAINS_ON"),
        (Facts(other_subset="held_out"), "STEPS_ASIDE", "STEPS_ASIDE", "ENDS_AGAIN", "TRAINS_ON"),
        (Facts(difference="the batch", has_ended=True), "STEPS_ASIDE", "STEPS_ASIDE", "ENDS_AGAIN", "STEPS_ASIDE"),
        (Facts(changed_by_set_up="best.pt"), "STEPS_ASIDE", "STEPS_ASIDE", "ENDS_AGAIN", "STEPS_ASIDE"),
        (Facts(gone="best.pt"), "STEPS_ASIDE", "STEPS_ASIDE", "ENDS_AGAIN", "TRAINS_ON"),
        (Facts(read_too_new="sum.pt"), "STEPS_ASIDE", "STEPS_ASIDE", "ENDS_AGAIN", "TRAINS_ON"),
        (Facts(read_emptied="rows.csv"), "STEPS_ASIDE", "ENDS_LATE", "ENDS_AGAIN", "TRAINS_ON"),
        (Facts(read_repeated="rows.csv"), "ENDS_LATE", "ENDS_LATE", "ENDS_LATE", "TRAINS_ON"),
    ],
)
def test_the_outcome(facts, usual, with_checkpoint, again, inexact):
    reason = decide(facts)
    assert outcome(reason, is_inexact=False, has_checkpoint=False, earlier=["another"]) is Outcome[usual]
    assert outcome(reason, is_inexact=False, has_checkpoint=True, earlier=[reason.key]) is Outcome[with_checkpoint]
    assert outcome(reason, is_inexact=False, has_checkpoint=False, earlier=[reason.key]) is Outcome[again]
    assert outcome(reason, is_inexact=True, has_checkpoint=False) is Outcome[inexact]


def test_the_files_of_two_epochs_are_one_cause():
    first, second, other = (decide(Facts(changed_at_top=name)).key for name in ("e1.txt", "e12.txt", "best.txt"))
    assert first == second != other


@pytest.mark.parametrize(("changed", "found"), [("/run/best", "/run/best"), ("/run", "/run/best"), ("/ru", "")])
def test_a_file_changes_with_its_folder(changed, found):
    assert first_changed(["/other", "/run/best"], {changed}) == found


def save_by_rename(path):
    torch.save(1, "part")
    os.replace("part", path)


def save_by_copy(path):
    torch.save(1, "last.pt")
    shutil.copy("last.pt", path)


def save_by_temporary_file(path):
    with tempfile.NamedTemporaryFile("w", dir=".", delete=False) as file:
        file.write("1")
    os.replace(file.name, path)


def save_into_file(path):
    with Path(path).open("wb") as file:
        torch.save(1, file)


SAVES = {
    "torch": lambda path: torch.save(1, path),
    "open file": save_into_file,
    "rename": save_by_rename,
    "copy": save_by_copy,
    "text": lambda path: Path(path).write_text("1"),
    "temporary": save_by_temporary_file,
    "numpy": lambda path: np.save(path, [1]),
    "safetensors": lambda path: safetensors.torch.save_file({"one": torch.ones(1)}, path),
}
CHANGES = {
    "torch": lambda path: torch.save(0, path),
    "text": lambda path: Path(path).write_text("0"),
    "removal": lambda path: Path(path).unlink(missing_ok=True),
    "move": lambda path: os.path.exists(path) and os.rename(path, "older"),
    "folder": lambda _: shutil.rmtree("out", ignore_errors=True),
}


def with_set_up(change, save, train=loop):
    def run(script):
        Path("out").mkdir(exist_ok=True)
        change("out/best.npy")
        Path("out").mkdir(exist_ok=True)
        train(script, lambda script: script.state.step == 3 and save("out/best.npy"))

    return run


@pytest.mark.parametrize(
    ("change", "save"), [*(("removal", save) for save in SAVES), *((change, "torch") for change in CHANGES)][1:]
)
def test_a_set_up_that_changes_a_file_of_the_training_steps_aside(job, change, save):
    run = with_set_up(CHANGES[change], SAVES[save])
    job.fail(run, Script(("begin", 17)))
    assert "the script changes out/best.npy before a training" in job.steps_aside(run, Script())
    run(last := Script())
    assert (last.state.step, job.said("differs", "unfit")) == (40, [])


@pytest.mark.parametrize("change", ["torch", "removal"])
def test_a_corrected_script_does_not_resume_with_the_change_of_an_earlier_start(job, caplog, change):
    run = with_set_up(CHANGES[change], SAVES["torch"])
    corrected = with_set_up(lambda _: None, SAVES["torch"])
    job.fail(run, Script(("begin", 17)))
    for start in (run, corrected):  # the launcher of `--rescue-from` ends, and leaves the snapshot in use
        with pytest.raises(SystemExit, match="must not resume"):
            exec("start(script)", {"start": start, "script": Script()})
        job.restart()
    assert "an earlier start has changed out/best.npy" in job.said("unfit")[-1]
    Path("out/best.npy").touch()
    corrected(last := Script())
    assert (last.state.step, resumed_steps(caplog)[-1]) == (40, 14)


@each_driver
def test_the_first_round_names_that_file(job, caplog, train):
    run = with_set_up(CHANGES["torch"], SAVES["torch"], train)
    job.fail(run, Script(("begin", 17)))
    assert caplog.text.count("if a restart does the same, --rescue will step aside: the script changes out/best") == 1
    job.steps_aside(run, Script())


def test_the_same_bytes_and_a_file_of_a_repeated_step_are_no_reason(job, caplog):
    def run(script):
        Path("config.json").write_text("{}")
        Path("late.npy").unlink(missing_ok=True)

        def write(script):
            Path("config.json").write_text("{}")
            if script.state.step == 16:
                np.save("late.npy", [1])

        loop(script, write)

    job.resume(run, ("begin", 17))
    assert resumed_steps(caplog) == [14]


def test_a_rotation_is_no_reason_and_the_record_stays_small(job, monkeypatch):
    monkeypatch.setattr(written_files, "FILES_MAX", 4)

    def rotate(script):
        np.save(f"{script.state.step}", [1])
        Path(f"{script.state.step - 2}.npy").unlink(missing_ok=True)

    job.resume(lambda script: loop(script, rotate), ("begin", 17), later=[("begin", 33)])
    assert sorted(map(str, Path().glob("*.npy"))) == ["39.npy", "40.npy"]


def at_top(save):
    def run(script):
        for epoch in rdzv.epochs(script.state, range(2)):
            save(script.state.step, f"top{epoch}.pt")
            for _ in rdzv.batches(script.state, range(20)):
                script.learn(torch.rand(2, 4))

    return run


def test_a_save_at_the_top_of_an_epoch_is_skipped(job):
    saved = Notes()

    def save(step, path):
        torch.save(len(saved), path)
        saved.append(step)

    job.fail(at_top(save), Script(("begin", 37)))
    at_top(save)(Script())
    assert (saved, torch.load("top1.pt")) == ([0, 20, 20], 1)


def test_it_steps_aside_if_that_file_has_changed(job):
    run = at_top(lambda step, path: torch.save(step, path))
    job.fail(run, Script(("begin", 37)))
    os.utime("top1.pt", (0, 0))
    assert "the top of an epoch changes top1.pt" in job.steps_aside(run, Script())


def test_another_change_at_the_top_ends_the_worker_before_the_call(job, caplog):
    run = at_top(lambda _, path: save_by_rename(path))
    job.fail(run, Script(("begin", 37)))
    assert "--rescue will step aside: the top of an epoch changes top0.pt" in caplog.text
    before = os.stat("top1.pt").st_ino
    assert "the top of an epoch changes part" in job.steps_aside(run, Script())
    assert os.stat("top1.pt").st_ino == before


def folds(path_of, after=torch.load):
    def run(script):
        for fold in range(2):
            for index, _ in rdzv.batches(script.state, range(19)):
                script.learn(torch.rand(2, 4))
                if index == 2:
                    torch.save(fold, path_of(fold))
            script.trained.append(after(path_of(fold)))

    return run


def test_folds_with_their_own_files_resume(job):
    last = job.resume(folds(lambda fold: f"best{fold}.pt"), ("begin", 30), later=[("begin", 36)])
    assert last.trained == [0, 1]


@pytest.mark.parametrize(
    "run", [folds(lambda _: "best.pt"), folds(lambda fold: f"best{fold}.pt", os.remove)], ids=["shared", "removed"]
)
def test_a_finished_fold_whose_file_has_changed_steps_aside(job, caplog, run):
    job.fail(run, Script(("begin", 30)))
    assert "--rescue will step aside: the script has changed best" in caplog.text
    assert "after the training that wrote it" in job.steps_aside(run, Script())
    run(last := Script())
    assert last.state.step == 38


def test_a_shared_path_counts_without_the_record_of_the_first_fold(job, tmp_path):
    run = folds(lambda _: "best.pt")
    job.fail(run, Script(("begin", 36)))
    (record,) = tmp_path.parent.glob(f"*{tmp_path.name}*/**/*.later")
    record.unlink()
    assert "best.pt" in job.steps_aside(run, Script())


def test_a_running_sum_counts_each_fold_once(job):
    def add(path):
        torch.save(1 + (torch.load("sum.pt") if path == "best1.pt" else 0), "sum.pt")

    job.resume(folds(lambda fold: f"best{fold}.pt", add), ("begin", 30))
    assert torch.load("sum.pt") == 2


@pytest.mark.parametrize(("later", "cause"), [("acb", "was 'b', and is now 'c'"), ("a", "is now missing")])
def test_an_epoch_with_another_item_steps_aside(job, later, cause):
    def run(script):
        for _ in rdzv.epochs(script.state, list("ab" if script.breaks_at else later)):
            for _ in rdzv.batches(script.state, range(20)):
                script.learn(torch.rand(2, 4))

    job.fail(run, Script(("begin", 37)))
    assert cause in job.steps_aside(run, Script())


@dataclasses.dataclass
class Trial:
    rate: float


@pytest.mark.parametrize(
    ("item", "text"),
    [
        (Path("queue/a"), "'queue/a'"),
        ((1, Trial(0.5)), "(1, (('rate', 0.5)))"),
        (object(), "a object"),
    ],
)
def test_an_item_has_the_same_text_in_each_process(item, text):
    assert epoch_items.describe(item) == text


def test_a_trial_is_not_taken_for_a_finished_one_with_another_dataclass(job, caplog):
    def train(script, trial):
        for _ in rdzv.batches(script.state, range(30)):
            script.learn(torch.rand(2, 4) * trial.rate)

    def sweep(script):
        if script.breaks_at:  # a restart finds its result
            train(Script(), Trial(1.0))
        train(Script(script.breaks_at), Trial(2.0))

    job.fail(sweep, Script(("begin", 17)))
    exec("run(script)", {"run": sweep, "script": Script()})
    assert resumed_steps(caplog) == [14]


def test_a_finished_training_with_another_batch_steps_aside(job):
    def run(script):
        for _ in range(2):
            batches = [torch.full((2, 4), float(Path("data").read_text()))] * 19
            for _, batch in rdzv.batches(script.state, batches):
                script.learn(batch)

    Path("data").write_text("1")
    job.fail(run, Script(("begin", 30)))
    Path("data").write_text("2")
    assert "has another batch" in job.steps_aside(run, Script())
