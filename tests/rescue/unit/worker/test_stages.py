"""A script with several trainings in one folder keeps the result of each, and the newest step of the last one."""

import errno
import os
import shutil
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

import rdzv
from rdzv.rescue.worker.drivers.trainer import files
from rdzv.rescue.worker.drivers.trainer.run import TrainerRun
from rdzv.rescue.worker.identity import proofs
from tests.rescue.unit.worker.gaps import Model, resumed_steps, rows
from tests.rescue.unit.worker.loop_job import Notes, Script

pytestmark = [
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("gaps"),
]

STEPS = 19  # of a stage, whose last saved step is 14


def loop(script, stage, is_done):
    for index, _ in rdzv.batches(script.state, range(99)):
        script.learn(torch.rand(2, 4))
        if is_done(index + 1):
            break


def trainer(script, stage, is_done, **options):
    import transformers

    from rdzv.rescue.frameworks.transformers import rescue

    class Stop(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            script.state.step = STEPS * stage + state.global_step
            control.should_training_stop = is_done(state.global_step)

    class Trainer(transformers.Trainer):
        def evaluate(self, *_, **__):
            return {"eval_loss": self.state.global_step}

    fixed = {"use_cpu": True, "disable_tqdm": True, "per_device_train_batch_size": 2, "save_strategy": "no"}
    arguments = transformers.TrainingArguments("trained", learning_rate=0.1 / (stage + 1), **fixed | options)
    made = Trainer(Model(script), arguments, train_dataset=rows(), eval_dataset=rows(), callbacks=[Stop()])
    rescue.train(transformers.Trainer.train, made)


def lightning(script, stage, is_done):
    import pytorch_lightning

    from rdzv.rescue.frameworks.lightning import rescue

    class Module(pytorch_lightning.LightningModule):
        def training_step(self, batch):
            return self.model(**batch)

        def on_train_batch_end(self, *_):
            script.state.step = STEPS * stage + self.global_step
            self.trainer.should_stop = is_done(self.global_step)

        def configure_optimizers(self):
            return script.optimizer

    off = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    made = pytorch_lightning.Trainer(default_root_dir="trained", max_epochs=stage + 1, **off)
    module = Module()
    module.model = Model(script)
    rescue.fit(pytorch_lightning.Trainer.fit, made, module, torch.utils.data.DataLoader(rows(), 2))


with_best = partial(
    trainer, eval_strategy="steps", save_strategy="steps", eval_steps=8, save_steps=8, load_best_model_at_end=True
)


def resume_stages(job, train, *, between=bool, first_is_done=None, **options):
    """Break the second of two stages. The first one must have the same result in each round."""
    results = Notes()

    def is_done(step):
        return step == STEPS

    def stages(script):
        if len(results) == 2:
            between()
        train(script, 0, first_is_done if first_is_done and len(results) >= 2 else is_done)
        results.append(script.model[0].weight.tolist())
        train(script, 1, is_done)

    job.resume(stages, ("begin", STEPS + 18), **options)
    assert results == [results[0]] * len(results)


def remove_kept(pattern):
    (path,) = Path(".trained.rescue").glob(pattern)
    path.unlink()


@pytest.mark.parametrize("train", [loop, trainer, lightning])
def test_a_stage_that_ends_in_a_gap_leaves_the_snapshot_of_the_next_one(job, caplog, train):
    resume_stages(job, train, later=[("begin", STEPS + 14)])
    second = STEPS + 14 if train is loop else 14  # a loop counts on with its optimizer
    assert resumed_steps(caplog) == [14, second] * 2
    assert caplog.text.count(f"step {second} in memory") == 2
    assert "its end is not saved" not in caplog.text


@pytest.mark.parametrize("train", [trainer, lightning])
@pytest.mark.parametrize("last", [16, 30])
def test_a_stage_keeps_its_result_if_its_callback_would_stop_it_at_another_step(job, caplog, train, last):
    resume_stages(job, train, first_is_done=lambda step: step == last)
    assert resumed_steps(caplog) == [14, 14]


def test_a_rank_that_repeats_a_stage_exactly_keeps_its_own_buffers(job):
    means = Notes()

    def stages(script):
        trainer(script, 0, lambda step: step == STEPS)
        means.append(script.model[2].running_mean.tolist())
        trainer(script, 1, lambda step: step == STEPS)

    job.fail(stages, Script(("begin", STEPS + 8)))
    (path,) = Path(".trained.rescue").glob("*.end")
    of_rank_0 = torch.load(path)
    of_rank_0["weights"]["net.2.running_mean"] += 1
    torch.save(of_rank_0, path)
    stages(Script())
    assert means[1] == means[0]


@pytest.mark.parametrize("model", ["whole", "sharded", "large"])
def test_a_stage_keeps_its_best_model_after_the_next_one_has_replaced_that(job, caplog, monkeypatch, model):
    if model != "whole":
        monkeypatch.setattr(TrainerRun, "_has_all_weights", lambda _: False)
    if model == "large":
        monkeypatch.setattr(files, "COPIED_AT_ONCE_BYTES", 0)
    resume_stages(job, with_best)
    assert resumed_steps(caplog) == [17, 17]


@pytest.mark.parametrize("store", ["slots", "survivor"])
def test_a_path_is_no_proof_after_a_stage_has_been_trained_again(job, caplog, store):
    if store == "survivor":
        job.slots = []
    resume_stages(job, with_best, between=partial(remove_kept, "*.end"), starts_afresh=True)
    assert caplog.text.count("checkpoint-8, has been replaced since") == 2
    assert "resuming from" not in caplog.text


@pytest.mark.parametrize("why", ["would take the room", "No space left"])
def test_an_end_that_does_not_fit_leaves_no_file(job, caplog, monkeypatch, why):
    if why == "No space left":
        monkeypatch.setattr(files, "flush", Mock(side_effect=OSError(errno.ENOSPC, why)))
    else:
        monkeypatch.setattr("rdzv.rescue.worker.files.copies.room_needed", lambda size: size << 60)

    def stages(script):
        for stage in range(2):
            lightning(script, stage, lambda step: step == STEPS)

    job.fail(stages, Script(("begin", STEPS + 2)))
    assert why in caplog.text
    assert not list(Path().rglob("*.end*"))


@pytest.mark.parametrize("has_all_weights", [False, True])
@pytest.mark.parametrize("loaded", [None, "checkpoint-8"])
def test_a_rank_waits_for_the_end_of_rank_0_whatever_it_has_loaded(monkeypatch, has_all_weights, loaded):
    writing = [True, True, False]
    votes = writing if has_all_weights else [True, False, *writing]  # rank 0 has loaded a model, which is small
    ranks = Mock(any=Mock(side_effect=votes))
    monkeypatch.setattr(files, "Exchange", lambda: ranks)
    own = files.TrainerFiles(Mock(record=Mock(is_kept=False)), ranks)
    own.note_finish(STEPS, has_all_weights=has_all_weights)
    own.keep_end({}, loaded=loaded)
    assert ranks.any.call_count == len(votes)


def test_a_proof_outlives_a_copy_and_a_removed_file_but_no_other_content(tmp_path):
    first = tmp_path / "first"
    first.mkdir()
    weights = torch.zeros(1 << 18)
    for name in ("model.pt", "optimizer.pt"):
        torch.save(weights, first / name)
    proof = proofs.proof_of(str(first))
    copy = shutil.copytree(first, tmp_path / "copy", copy_function=shutil.copyfile)
    (copy / "optimizer.pt").unlink()
    os.utime(copy / "model.pt", (1, 1))
    assert not proofs.is_replaced(str(copy), proof)
    weights[20_000] = 1
    torch.save(weights, copy / "model.pt")
    assert proofs.is_replaced(str(copy), proof)
