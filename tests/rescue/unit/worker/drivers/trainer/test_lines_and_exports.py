"""What a trainer's job says about its stream and its data, and what its export gives to Transformers."""

import shlex
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import IterableDataset

from rdzv import ctl
from rdzv.api import worker
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.data import reading_time
from rdzv.rescue.worker.drivers.trainer import stream_time
from tests.rescue.unit.worker.later_job import end_job
from tests.rescue.unit.worker.loop_job import Broken, Script

pytestmark = pytest.mark.filterwarnings("ignore")  # Lightning gives advice

ROWS = [{"input_ids": torch.arange(4) + number, "labels": torch.arange(4)} for number in range(16)]


class Stream(IterableDataset):
    def __iter__(self):
        yield from ROWS


@pytest.fixture(autouse=True)
def peers_die(monkeypatch):
    monkeypatch.setattr("rdzv.rescue.worker.drivers.trainer.run.is_secondary", lambda error: isinstance(error, Broken))


def new_model():
    import transformers

    torch.manual_seed(0)
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=20, n_embd=4, n_layer=1, n_head=1))


def with_transformers(script, data=ROWS, prefix=""):
    import transformers
    from safetensors.torch import save_file

    from rdzv.rescue.frameworks.transformers import rescue

    class Breaks(transformers.TrainerCallback):
        def on_step_begin(self, _, state, *__, **___):
            if state.global_step == script.breaks_at:
                raise Broken

    class Renames(transformers.Trainer):
        def _save(self, folder, state_dict=None):
            Path(folder).mkdir(parents=True, exist_ok=True)
            weights = {prefix + key: weight.clone() for key, weight in self.model.state_dict().items()}
            save_file(weights, f"{folder}/model.safetensors")

    options = {"max_steps": 8, "save_steps": 3, "per_device_train_batch_size": 2}
    arguments = transformers.TrainingArguments("trained", use_cpu=True, disable_tqdm=True, **options)
    script.model = new_model()
    kind = Renames if prefix else transformers.Trainer
    rescue.train(transformers.Trainer.train, kind(script.model, arguments, train_dataset=data, callbacks=[Breaks()]))


def with_lightning(script, data=ROWS):
    import pytorch_lightning as lightning
    from torchdata.stateful_dataloader import StatefulDataLoader

    from rdzv.rescue.frameworks.lightning import rescue

    class Model(lightning.LightningModule):
        def training_step(self, batch):
            return self.net(batch["input_ids"].float()).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    model = Model()
    model.net = script.model
    trainer = lightning.Trainer(default_root_dir="trained", max_epochs=1, barebones=True)
    rescue.fit(lightning.Trainer.fit, trainer, model, StatefulDataLoader(data, 2))


@pytest.mark.parametrize("train", [with_transformers, with_lightning])
@pytest.mark.parametrize(("data", "restart_s", "count"), [(Stream(), 25, 1), (Stream(), 99, 0), (ROWS, 1, 0)])
def test_a_long_reading_of_a_stream_gets_one_line(job, monkeypatch, caplog, train, data, restart_s, count):
    monkeypatch.setattr(stream_time, "time", SimpleNamespace(monotonic=iter(range(0, 10**6, 10)).__next__))
    monkeypatch.setattr(reading_time, "POLL_S", 0)
    monkeypatch.setattr(reading_time, "restart_s", lambda: restart_s)
    train(Script(), data)
    assert caplog.text.count("reads the trainer's stream again") == count


def test_data_of_another_length_is_named_with_the_batch(job, caplog, monkeypatch):
    monkeypatch.setenv(worker.RESCUE_JOB, '{"is_inexact": true}')
    job.fail(partial(with_transformers, data=ROWS[:8]), Script(6))
    with_transformers(Script(), ROWS[:10])
    assert "the data has 10 samples instead of 8" in caplog.text
    assert "the saved step had batch 1 of epoch 1, and goes on as batch 0 of epoch 1" in caplog.text


def test_transformers_loads_an_export(job, capsys):
    import transformers

    job.fail(with_transformers, script := Script(5))
    capsys.readouterr()
    export = ["rescues", "export", str(end_job(job).stem)]
    for one_file in (["weights.safetensors"], ["state.pt", "--optimizer"]):
        assert ctl.run([*export, *one_file], {}) == 0
        assert "has no config.json. For from_pretrained(), export to a folder" in capsys.readouterr().out
    assert ctl.run([*export, "weights"], {}) == 0
    assert capsys.readouterr().out == "Step 5 is in weights.\n"
    loaded = transformers.AutoModelForCausalLM.from_pretrained("weights")
    torch.testing.assert_close(loaded.state_dict(), script.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(("step", "line"), [(2, "may have other keys"), (5, "such as `own.lm_head.weight`")])
def test_other_keys_are_named_and_the_advice_gives_them(job, name_rescue, capsys, monkeypatch, step, line):
    from safetensors.torch import load_file

    train = partial(with_transformers, prefix="own.")
    job.fail(train, Script(step))
    source = name_rescue(export=str(Path("export").absolute()))
    assert ctl.run(["rescues", "export", str(source.stem), "weights"], {}) == 0
    output = capsys.readouterr().out
    assert line in output
    assert output.endswith(f"--rescue-from={shlex.quote(str(source.stem))} --rescue-export=DIR\n")
    monkeypatch.setattr(launcher_link, "end_script", sys.exit)
    with pytest.raises(SystemExit):
        train(Script())
    assert "own.lm_head.weight" in load_file(f"export/checkpoint-{step}/model.safetensors")
