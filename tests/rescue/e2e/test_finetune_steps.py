"""What a person can do with a preempted fine-tuning of the pretrained GPT-2, from the Hugging Face hub."""

import json
import os
import subprocess
from importlib.util import find_spec

import pytest

from tests.support.e2e.harness import RDZVRUN
from tests.support.paths import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1500)]

SCRIPT = str(ROOT / "tests/support/e2e/workers/preempted_gpt2.py")
LAST_STEP = 4
OURS = ("--standalone", "--start-method=zygote", "--no-learn-imports", "--preload=transformers.trainer")


class Preempted:
    def __init__(self, jobs, layout):
        self._jobs = jobs
        self._layout = layout
        self.folder = jobs.directory / "run"
        self.folder.mkdir()
        node = self.start("preempted", "rdzvrun", "--rescue", "--drain-grace=300")
        (self.folder / "launcher.pid").write_text(str(node.process.pid))
        assert node.ends() == 93
        (row,) = json.loads(self.rdzvctl("list", "-o", "json").stdout)
        assert (row["is_whole"], row["is_training"]) == (True, False)
        assert f"{layout} preempted" in row["command"]
        self.path = row["path"]
        self.step = row["step"]
        assert self.step < LAST_STEP

    def start(self, notes, program, *options, arguments=()):
        place = ("--standalone", "--local-addr=127.0.0.1") if program == "torchrun" else OURS
        command = (str(RDZVRUN.with_name(program)), *place, "--nproc-per-node=2", *options)
        words = (*command, SCRIPT, self._layout, notes, *arguments)
        env = {"OMP_NUM_THREADS": "1", "PYTHONPATH": f"{ROOT}:{os.environ.get('PYTHONPATH', '')}"}
        return self._jobs.start(notes, *words, env=env, directory=self.folder)

    def rdzvctl(self, *words):
        command = [RDZVRUN.with_name("rdzvctl"), "rescues", *words]
        return subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)

    def notes(self, name, step):
        return json.loads((self.folder / f"{name}-{step}.json").read_text())

    def exported(self):
        """Return the checksums of a new model that has loaded the export."""
        from safetensors.torch import load_file

        from tests.support.e2e.workers.preempted_gpt2 import checksums, make_model

        done = self.rdzvctl("export", self.path, "weights")
        assert done.returncode == 0, done.stderr
        assert ("The snapshot lacks" in done.stdout) is (self._layout == "lora")
        model = make_model(self._layout)
        before = checksums(model)
        model.load_state_dict(load_file(self.folder / "weights/model.safetensors"), strict=self._layout != "lora")
        assert checksums(model) != before
        return checksums(model)


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    monkeypatch.setattr("tests.support.e2e.harness.LIMIT_S", 600.0)


def test_ddp_is_exported_and_a_halved_rate_equals_a_run_that_halves_it_there(jobs):
    run = Preempted(jobs, "ddp")
    options = (f"--rescue-from={run.path}", "--rescue-settings=new")
    assert run.start("halved", "rdzvrun", *options, arguments=["--rate=5e-5"]).ends() == 0
    assert run.start("plain", "torchrun", arguments=[f"--halves-after={run.step}"]).ends() == 0
    assert run.notes("halved", LAST_STEP) == run.notes("plain", LAST_STEP)
    assert run.exported() == run.notes("plain", run.step)


def test_fsdp2_is_exported(jobs):
    run = Preempted(jobs, "fsdp2")
    assert run.exported() == run.notes("preempted", run.step)


@pytest.mark.skipif(not find_spec("peft"), reason="needs peft: .ci/run finetune")
def test_lora_is_exported(jobs):
    run = Preempted(jobs, "lora")
    assert run.exported() == run.notes("preempted", run.step)


@pytest.mark.skipif(not find_spec("deepspeed"), reason="needs DeepSpeed: .ci/run finetune")
def test_a_checkpoint_from_zero_3_trains_on_under_torchrun(jobs):
    run = Preempted(jobs, "zero3")
    assert "--rescue-export=DIR" in run.rdzvctl("export", run.path, "weights").stderr
    assert run.start("export", "rdzvrun", f"--rescue-from={run.path}", "--rescue-export=export").ends() == 0
    assert run.rdzvctl("list", "-o", "name").stdout == f"{run.path}\n"
    assert run.start("stock", "torchrun", arguments=[f"--checkpoint=export/checkpoint-{run.step}"]).ends() == 0
    assert len(list(run.folder.glob("stock-*.json"))) == LAST_STEP - run.step
    assert run.start("plain", "torchrun").ends() == 0
    assert run.notes("stock", LAST_STEP) == run.notes("plain", LAST_STEP)
