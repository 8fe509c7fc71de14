"""A worker under --rescue never writes a wrong checkpoint. This process is the worker, and the test its launcher."""

import os
import random
import shutil
import threading
import time
import zipfile
from collections import namedtuple
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

import rdzv
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import first_update, launcher_link, resuming
from rdzv.rescue.worker.adapter import Description
from rdzv.rescue.worker.drivers.trainer.run import TrainerRun
from rdzv.rescue.worker.files import reading
from rdzv.rescue.worker.saved_step import VERSION
from rdzv.rescue.worker.stores.survivor import store
from rdzv.state import exchange
from rdzv.state.errors import Refused
from rdzv.state.tensors import SMALL, is_finite
from tests.inprocess.unit.state.crowd import Crowd
from tests.rescue.unit.worker.worker import Worker

UNCHECKED = "rdzv: the script has resumed at the right step by its own code, so no step is compared"


def test_without_the_option_the_line_does_nothing(tmp_path):
    rdzv.rescue_point(tmp_path / "ckpt.pt", model=object())
    assert list(tmp_path.iterdir()) == []


def test_the_file_has_the_last_finished_step_and_nothing_of_the_next(worker):
    losses = [1.0]
    worker.train(3, schedule=worker.schedule, losses=losses)
    wanted = {name: it.clone() for name, it in worker.model.state_dict().items()}
    worker.forward()  # changes the statistics
    worker.schedule.step()
    losses.append(2.0)
    assert worker.ask("hold")[:2] == ("holds", 3)
    assert worker.ask("write")[0] == "saved"
    saved = torch.load(worker.path)
    torch.testing.assert_close(dict(saved["model"]), wanted, rtol=0, atol=0)
    assert (saved["step"], saved["losses"], saved["schedule"]["last_epoch"]) == (3, [1.0], 3)
    assert saved["optimizer"]["param_groups"][0]["lr"] == 1e-3 / 8
    assert saved["optimizer"]["state"][0]["step"] == 3


def test_a_rescue_has_the_mode_of_the_checkpoint_that_it_replaces(worker):
    torch.save({"model": worker.model.state_dict(), "step": 0}, worker.path)
    worker.path.chmod(0o600)
    worker.train(3)
    assert [worker.ask(it)[0] for it in ("hold", "write")] == ["holds", "saved"]
    assert worker.path.stat().st_mode & 0o777 == 0o600


def test_a_point_between_two_micro_batches_is_no_step(worker):
    worker.train(2)
    rdzv.rescue_point(worker.path, model=worker.model, optimizer=worker.optimizer, step=99)
    assert worker.ask("hold")[:2] == ("holds", 2)


def test_a_state_between_the_update_and_the_point_is_torn(worker):
    worker.train(2)
    worker.forward()
    worker.optimizer.step()
    assert worker.ask("hold") == ("holds nothing", 0, "on rank 0, the optimizer's step was not finished")


def test_weights_that_a_script_has_swapped_are_refused(worker):
    worker.train(2)
    for parameter in worker.model.parameters():
        parameter.data.mul_(0.5).add_(0.1)
    assert "changed outside of the optimizer's step" in worker.ask("hold")[2]


@pytest.mark.parametrize("through", [lambda it: it[1, 2], lambda it: it.data], ids=["one element", "data"])
def test_noise_on_any_layer_is_refused(worker, through):
    worker.model.extend(torch.nn.Linear(4, 4) for _ in range(6))
    worker.train(4)
    with torch.no_grad():
        through(worker.model[3].weight).add_(0.1)
    assert "changed outside of the optimizer's step" in worker.ask("hold")[2]


def test_the_modes_and_attributes_of_a_state_are_those_of_its_step(worker):
    def state_of(it):
        it.model.append(torch.nn.Dropout(0.5))
        return rdzv.State(model=it.model, optimizer=it.optimizer)

    state = state_of(worker)
    for state.step in (1, 2):
        worker.forward()
        worker.optimizer.step()
        worker.model[2].p = state.step / 10
        rdzv.rescue_point(worker.path, state)
    worker.model.eval().requires_grad_(False)[2].p = 0.9
    assert worker.ask("write")[0] == "saved"
    (new := state_of(Worker(None, None))).restore(worker.path)
    assert (new.step, new.model[1].training, new.model[0].weight.requires_grad, new.model[2].p) == (2, True, True, 0.2)


def test_a_failure_inside_a_closure_leaves_the_last_step(worker):
    worker.train(2)
    with pytest.raises(ZeroDivisionError):
        worker.optimizer.step(lambda: 1 / 0)
    assert worker.ask("hold")[:2] == ("holds", 2)


def test_a_large_job_says_that_it_does_without_the_buffers_of_each_rank(worker, monkeypatch, caplog):
    worker.train(4)
    Crowd(monkeypatch, 4096)
    monkeypatch.setattr(exchange, "TABLE_BYTES", 1 << 20)
    worker.train(2)
    assert caplog.text.count("a rescue gives all of them the buffers of one rank") == 1
    assert worker.ask("write")[0] == "saved"
    assert torch.load(worker.path)["model"]["1.num_batches_tracked"] == 6


def test_weights_that_change_during_the_write_are_not_published(worker, monkeypatch):
    worker.train(2)
    save = torch.save
    monkeypatch.setattr(torch, "save", lambda *it: (save(*it), worker.model[0].weight.data.add_(1)))
    assert worker.ask("write")[0] == "failed"
    assert not worker.path.exists()


def _poison(worker, _):
    worker.optimizer.state[worker.model[0].bias]["exp_avg_sq"][3] = float("nan")


def _fill_disk(_, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: namedtuple("Usage", "free")(10))
    monkeypatch.setattr(torch, "save", Mock(side_effect=RuntimeError("[enforce fail at inline_container.cc:672]")))


def _fill_disk_later(_, monkeypatch):
    def save(_, path):
        path.write_bytes(b"half")
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(torch, "save", save)


def _begin_later_round(worker, _):
    record = worker.folder.file(".json")
    record.write_text(record.read_text().replace(': "round"', ': "later"'))


@pytest.mark.parametrize(
    ("fault", "why"),
    [
        (_poison, "the state of step 2 is not finite"),
        (_fill_disk, "has 0.0 MB left"),
        (_fill_disk_later, "No space left on device"),
        (_begin_later_round, "a later round trains already"),
    ],
)
def test_a_failed_rescue_says_why_and_leaves_the_earlier_checkpoint(worker, monkeypatch, fault, why):
    worker.path.write_bytes(b"earlier")
    worker.train(2)
    fault(worker, monkeypatch)
    word, _, text = worker.ask("write")
    assert (word, why in text) == ("failed", True)
    assert worker.path.read_bytes() == b"earlier"
    assert not list(worker.path.parents[1].rglob("*.tmp"))


def test_no_estimate_of_the_room_refuses_a_rescue(worker, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: namedtuple("Usage", "free")(0))
    worker.train(2)
    worker.ask("write")
    assert torch.load(worker.path)["step"] == 2


def test_a_rescue_is_skipped_if_repeating_is_quicker(worker, monkeypatch):
    monkeypatch.setattr(store, "BYTES_A_S", 1.0)
    worker.train(2)
    assert "repeating the steps is quicker" in worker.ask("hold")[2]


def test_a_link_is_replaced_and_not_the_checkpoint_that_it_names(worker):
    (older := worker.path.with_name("ckpt-1.pt")).write_bytes(b"earlier")
    worker.path.symlink_to(older.name)
    worker.train(2)
    worker.ask("write")
    assert (older.read_bytes(), torch.load(worker.path)["step"]) == (b"earlier", 2)
    worker.folder.drop()
    assert worker.path.readlink() == Path(older.name)


@pytest.mark.parametrize("clock_s", [-60, 60])
@pytest.mark.parametrize(("step", "size", "word"), [(2, None, "holds nothing"), (2, 100, "holds"), (1, None, "holds")])
def test_a_file_of_this_job_stays_unless_it_is_torn_or_older(worker, step, size, word, clock_s):
    worker.train(2)
    torch.save({"step": step}, worker.path)
    worker.path.write_bytes(worker.path.read_bytes()[:size])
    os.utime(worker.path, (0, time.time() + clock_s))
    assert worker.ask("hold")[0] == word


def test_a_step_of_a_later_epoch_is_newer_whatever_name_the_epoch_has(worker):
    worker.train(5, start_epoch=0)
    torch.save({"step": 5, "start_epoch": 0}, worker.path)
    worker.step = 0
    worker.train(2, start_epoch=1)
    assert worker.ask("hold")[:2] == ("holds", 2)


def test_a_later_state_of_an_earlier_job_is_replaced(worker):
    torch.save({"step": 900}, worker.path)
    worker.train(2)
    assert worker.ask("hold")[0] == "holds"


def test_the_file_of_an_earlier_model_is_replaced(worker):
    worker.train(9)
    torch.save({"step": 9}, worker.path)
    worker.__init__(worker.path, worker._channel)
    worker.train(2)
    assert worker.ask("hold")[:2] == ("holds", 2)


def rescued(worker, steps):
    worker.train(steps)
    assert worker.ask("write")[0] == "saved"


def test_steps_without_an_update_after_a_rescue_are_no_jump(worker, caplog):
    rescued(worker, 5)
    worker.restart()
    first_update._first_weights.clear()
    for worker.step in (6, 7):  # a GradScaler skips them
        rdzv.rescue_point(worker.path, model=worker.model, optimizer=worker.optimizer, step=worker.step)
    worker.train(2)
    assert caplog.messages == [UNCHECKED]


def test_the_rescue_of_another_experiment_in_the_folder_is_ignored(worker, monkeypatch, caplog):
    rescued(worker, 5)
    monkeypatch.setenv("RENDEZVOUSD_JOB_UID", "other")
    worker.path = worker.path.with_name("other.pt")
    worker.restart(loads=False)
    worker.train(2)
    assert caplog.text == ""


def test_a_loop_that_continues_from_its_rescue_gets_no_warning(worker, caplog):
    rescued(worker, 5)
    worker.restart()
    worker.train(2)
    assert caplog.messages == [UNCHECKED]


@pytest.mark.parametrize(
    ("loads", "step", "text"),
    [
        (False, 0, "it begins with other weights, and its first step is 1, so 5 steps are repeated"),
        (False, 5, "it begins with other weights\n"),
        (True, 20, "its first step is 21, so 15 steps are left out"),
        (True, 4, "1 step is repeated"),
    ],
)
def test_a_loop_that_does_not_continue_from_its_rescue_is_warned(worker, caplog, loads, step, text):
    rescued(worker, 5)
    worker.restart(loads=loads)
    worker.step = step
    worker.train(2)
    assert caplog.text.count(text) == 1
    assert worker.ask("hold")[0] == ("holds" if worker.step > 5 else "holds nothing")


@pytest.mark.parametrize("name", ["iter_num", "iteration", "global_step", "num_updates"])
def test_other_keys_count_as_steps(worker, name):
    for step in (7, 8):
        worker.optimizer.step()
        rdzv.rescue_point(worker.path, model=worker.model, adam=worker.optimizer, max_steps=99, **{name: step})
    assert worker.ask("hold")[:2] == ("holds", 8)


@pytest.mark.parametrize("name", ["it", "i"])
def test_the_total_of_steps_is_not_the_step(worker, name):
    for step in range(1, 7):
        worker.optimizer.step()
        rdzv.rescue_point(worker.path, model=worker.model, adam=worker.optimizer, n_steps=1000, **{name: step})
        if step == 3:
            worker.ask("write")
    assert worker.ask("hold")[:2] == ("holds", 6)


@pytest.mark.parametrize("is_fault_of_script", [True, False])
def test_the_scripts_own_checkpoint_outlasts_all_rescues(worker, is_fault_of_script):
    worker.path.write_bytes(b"good")
    rescued(worker, 2)
    worker.restart()
    rescued(worker, 2)
    line = worker.folder.after_failure(is_fault_of_script)
    good, rescue = (worker.path, worker.folder.file(".dropped"))
    if not is_fault_of_script:
        good, rescue = worker.folder.file(".before"), worker.path
    assert (good.read_bytes(), torch.load(rescue)["step"]) == (b"good", 4)
    assert f"the rescue of step 4 is {rescue}" in line
    assert str(good) in line


def test_a_folder_whose_files_the_script_has_overwritten_is_no_rescue(worker):
    worker.path.mkdir()
    worker.folder.write()
    with worker.folder.publish(worker.path) as new:
        new.mkdir()
        (new / "scheduler.bin").write_text("rescue")
    assert worker.folder.last_rescue()
    time.sleep(0.02)
    (worker.path / "scheduler.bin").write_text("own")
    assert worker.folder.after_failure(True) == ""
    assert (worker.path / "scheduler.bin").read_text() == "own"


def damage(path):
    """Zero a part of its largest tensor."""
    with zipfile.ZipFile(path) as archive, path.open("r+b") as file:
        file.seek(max(archive.infolist(), key=lambda it: it.file_size).header_offset + 1000)
        file.write(bytes(4096))
    os.utime(path, ns=(1, 1))


def test_a_loop_does_not_train_on_with_a_damaged_rescue(worker):
    worker.path.write_bytes(b"good")
    worker.train(2, table=torch.ones(9000))
    worker.ask("write")
    damage(worker.path)
    worker.restart()
    with pytest.raises(RuntimeError, match="it is damaged"):
        worker.train()
    assert worker.path.read_bytes() == b"good"


@pytest.mark.parametrize("is_last_an_update", [True, False])
def test_buffers_that_change_between_two_optimizers_are_those_of_the_point(worker, is_last_an_update):
    second = torch.optim.SGD(worker.model.parameters(), lr=0.1)
    for step in range(3):
        worker.forward()
        worker.optimizer.step()
        worker.forward()
        if is_last_an_update:
            second.step()
        rdzv.rescue_point(worker.path, model=worker.model, first=worker.optimizer, second=second, step=step + 1)
    wanted = {name: it.clone() for name, it in worker.model.state_dict().items()}
    worker.forward()
    assert worker.ask("write")[0] == "saved"
    torch.testing.assert_close(dict(torch.load(worker.path)["model"]), wanted, rtol=0, atol=0)


@pytest.mark.filterwarnings("ignore:Sparse")
@pytest.mark.parametrize("make", [torch.Tensor.to_sparse, torch.Tensor.to_sparse_csr])
def test_a_sparse_buffer_is_saved(worker, make):
    worker.model.register_buffer("graph", make(torch.eye(3)))
    worker.train(4)
    assert worker.ask("write")[0] == "saved"
    assert torch.load(worker.path)["model"]["graph"].to_dense().equal(torch.eye(3))


def test_a_dropped_rescue_gives_the_earlier_checkpoint_back(worker):
    worker.path.write_bytes(b"earlier")
    worker.train(2)
    worker.ask("write")
    folder = worker.folder
    assert torch.load(folder.drop())["step"] == 2
    assert worker.path.read_bytes() == b"earlier"
    assert folder.drop() is None
    folder.remove()
    assert list(worker.path.parents[1].rglob("*")) == [worker.path.parent, worker.path]


def test_a_checkpoint_that_the_script_has_written_since_is_not_dropped(worker):
    worker.train(2)
    worker.ask("write")
    worker.path.write_bytes(b"later")
    os.utime(worker.path, ns=(1, 1))
    assert worker.folder.drop() is None
    assert worker.path.read_bytes() == b"later"


def test_a_folder_that_a_killed_writer_had_moved_away_is_put_back(worker):
    folder, target = Folder(worker.path.parent / ".rescue/state"), worker.path.parent / "state"
    folder.write_last_rescue({"path": str(target), "written_ns": 1})
    folder.file(".before").mkdir()
    folder.repair()
    assert target.is_dir()


class Queue(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("queue", torch.zeros(SMALL + 100))

    def forward(self, inputs):
        self.queue[random.randrange(50, SMALL)] += 1
        return inputs


def test_a_large_buffer_that_changes_in_the_forward_pass_is_named(worker, caplog):
    worker.model.append(Queue())
    worker.train(5)
    assert "--rescue cannot save this training: weights, their average or a large buffer change" in caplog.text
    assert worker.messages()[-1][0] == "disarmed"


@pytest.mark.parametrize(
    ("values", "why"),
    [
        (lambda it: {"model": it.model.state_dict()}, "needs the model itself"),
        (lambda it: {"model": it.model, "lock": threading.Lock()}, "cannot be copied"),
    ],
)
def test_values_that_cannot_be_saved_are_named(worker, caplog, values, why):
    rdzv.rescue_point(worker.path, **values(worker))
    assert why in caplog.text


@pytest.mark.parametrize(("counter", "word"), [(None, "disarmed"), (int, "advanced"), (torch.tensor, "advanced")])
def test_a_loop_that_knows_only_its_epoch_is_named(worker, caplog, counter, word):
    for step in range(3):
        worker.forward()
        worker.optimizer.step()
        worker.schedule.step()
        values = {"epoch": 0, "loss": 1 / (1 + step)} | ({"batch": counter(step)} if counter else {})
        rdzv.rescue_point(worker.path, model=worker.model, adam=worker.optimizer, schedule=worker.schedule, **values)
    assert (worker.messages()[-1][0], "counts its steps" in caplog.text) == (word, counter is None)


@pytest.mark.parametrize("has_optimizer", [True, False])
def test_weights_that_a_loop_sets_itself_are_saved_or_named(worker, caplog, has_optimizer):
    masters = [it.detach().clone() for it in worker.model.parameters()]
    values = {"optimizer": torch.optim.SGD(masters, lr=1)} if has_optimizer else {}
    for step in range(4):
        for optimizer in values.values():
            optimizer.step()
        for weights in worker.model.parameters():
            weights.data += 1
        rdzv.rescue_point(worker.path, model=worker.model, step=step + 1, **values)
    assert "without the step of a torch optimizer" in caplog.text or worker.ask("hold")[:2] == ("holds", 4)
    assert bool(caplog.text) is not has_optimizer


@pytest.mark.parametrize("kind", ["dict", "accelerate"])
def test_a_folder_with_other_files_is_never_replaced(worker, request, kind):
    values = {"model": worker.model, "optimizer": worker.optimizer}
    state = []
    if kind == "accelerate":
        import accelerate

        request.addfinalizer(lambda: accelerate.state.AcceleratorState._reset_state(reset_partial_state=True))
        state, values = [accelerate.Accelerator(cpu=True)], {}
        state[0].prepare(worker.model, worker.optimizer)
    rdzv.rescue_point(worker.path, *state, step=1, **values)
    (worker.path / "best").mkdir(parents=True)
    word, _, text = worker.ask("write")
    assert (word, str(worker.path) in text, (worker.path / "best").is_dir()) == ("failed", True, True)


def test_a_trainer_of_only_some_workers_is_left_alone(worker, monkeypatch, caplog):
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert (launcher_link.has_all_workers(2), caplog.text) == (True, "")
    assert not launcher_link.has_all_workers(1)
    assert "it has 1 of the job's 2 workers" in caplog.text


def test_an_optimizer_need_not_have_a_hash(worker):
    optimizer = type("Compared", (torch.optim.SGD,), {"__hash__": None})(worker.model.parameters(), 0.1)
    first_update.note_first_update(optimizer)
    assert first_update.first_weights(optimizer) is None


def test_a_wrong_call_is_an_error(worker):
    with pytest.raises(TypeError, match="needs values by name"):
        rdzv.rescue_point(worker.path, worker.model)


def begin_run(worker, **more):
    def objects():
        raise Refused("it is not covered")

    description = Description(model=worker.model, output=str(worker.path.parent), **more)
    made = TrainerRun(SimpleNamespace(identity=lambda: description, objects=objects))
    made.resume(None, asks_newest=False, advice="")
    return made


def resume(worker, content):
    """Begin a trainer's training twice. The first time leaves this rescue."""
    first = begin_run(worker)
    header = {"rdzv.rescue": VERSION, "job": first.record.fields["owner"], "step": 5, "is_final": False}
    path = first.folder.file(".pt")
    torch.save(header | {"ranks": [{}], "weights": torch.ones(9000)} | (content if type(content) is dict else {}), path)
    if callable(content):
        content(path)
    resuming._earlier.stems.clear()
    return begin_run(worker)


@pytest.mark.parametrize(
    ("content", "why"),
    [
        ({"more": Path("code")}, "pathlib"),
        ({"rdzv.rescue": 99}, "version 99 of the format"),
        (lambda it: it.write_bytes(b"PK"), "cannot read"),
        (damage, "it is damaged"),
    ],
)
def test_a_rescue_that_is_newer_damaged_or_has_code_is_named_and_left_alone(worker, caplog, content, why):
    training = resume(worker, content)
    assert (training.resumed, training.folder.file(".pt").exists(), why in caplog.text) == (None, True, True)
    assert why in next(text for word, _, text in worker.messages() if word == "not resumed")


def test_a_new_training_does_not_get_the_end_of_one_that_the_script_has_skipped(worker, monkeypatch):
    def begin(name):
        return begin_run(worker, settings={"rate": name.partition("-")[0]})

    (ended := begin("low-relu")).record.end("")
    interrupted = begin("high")
    monkeypatch.setattr(resuming, "_earlier", resuming._Earlier())
    assert begin("high").folder.stem == interrupted.folder.stem
    assert begin("low-tanh").folder.stem != ended.folder.stem


def test_weights_that_fsdp_has_freed_are_not_read(worker):
    """After Lightning's sanity check, the root module of FSDP has its gathered weights."""
    (training := begin_run(worker)).begin()
    storage = worker.model[0].weight.untyped_storage()
    size = storage.nbytes()
    storage.resize_(0)
    try:
        with training.saving(str(worker.path), 1, can_resume=True):
            pass
        training.finish()
    finally:
        storage.resize_(size)  # pytest may print the tensor
    assert training.record.fields["has_ended"]


def test_a_whole_rescue_is_used(worker):
    assert resume(worker, {}).resumed.step == 5


def test_a_state_that_the_next_round_could_not_read_is_refused():
    with pytest.raises(Refused, match="pathlib"):
        reading.check_readable({"folder": Path("out")})


def test_large_sums_are_finite():
    assert is_finite(torch.full((9,), 6e4, dtype=torch.float16))
