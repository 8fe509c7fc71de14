"""Restarts of training programs that packages on PyPI ship. They are unchanged, so their output shows their steps."""

import contextlib
import json
import os
import random
import re
import sysconfig
import time
from pathlib import Path

import psutil

from tests.bench.harness import BenchFailed, scenario, sigkill, wait_for
from tests.bench.real_scripts import BOUND_S, new_case, node_mb, settle, startups, wait_for_state
from tests.bench.sides import Ours, Torchrun

TOKENIZER = "distilbert/distilgpt2"
TEXTS = 1000
KILLS = 3  # under rdzvrun, at least
PHASES = ("stop", "rendezvous", "start", "imports")
OWN = "stop, rendezvous, start and imports"
# Each program prints the loss of its first step only.
FIRST_STEP = re.compile(rb"'loss': |step: +1 .*loss: ")
TRL = """--model_name_or_path {0}/model --output_dir {0}/out --max_steps 1000000 --per_device_train_batch_size 2
    --max_length 32 --bf16 false --gradient_checkpointing false --save_strategy no --report_to none --disable_tqdm true
    --logging_first_step true --logging_steps 1000000"""
PROGRAMS = {
    "sft": "-m trl.scripts.sft --dataset_name {0}/texts --use_cpu true " + TRL,
    "torchtitan": """{1}/torchtitan_on_cpu.py --model.name llama3 --model.flavor debugmodel --job.dump_folder {0}/out
        --model.hf_assets_path {0}/small --training.dataset c4_test --training.dataset_path {0}/texts
        --training.local_batch_size 1 --training.seq_len 32 --training.steps 1000000 --metrics.log_freq 1000000
        --training.mixed_precision_param float32 --metrics.disable_color_printing
        --parallelism.data_parallel_replicate_degree 2""",
    "deepspeed": "{1}/deepspeed_on_cpu.py --dataset_name {0}/pairs --deepspeed {0}/zero.json " + TRL,
}


def restarts(repeat, names=tuple(PROGRAMS)):
    """Kill a worker of one job again and again. Ours has learned before the first kill."""
    cases = []
    with scenario() as inputs:
        write_inputs(inputs.folder)
        for name in names:
            words = PROGRAMS[name].split()
            worker = tuple(it.format(inputs.folder, Path(__file__).with_name("workloads")) for it in words)
            env = environment(inputs.folder)
            total = new_case(cases, f"public, {name}, 1 node x 2 workers: worker SIGKILL -> first step")
            phases = new_case(cases, f"public, {name}: the parts of this time under rdzvrun")
            learning = new_case(cases, f"public, {name}: first step -> learning is complete, without a free core")
            memory = new_case(cases, f"public, {name}: PSS that learning adds to a node", "MB")
            with scenario() as scene:
                first_step_at = _start(side := Ours(worker=worker, env=env, has_events=False), scene)
                before = node_mb(scene)
                learning.add(side.name, wait_for_state(side, "learned") - first_step_at)
                settle(side)
                memory.add(side.name, node_mb(scene) - before)
                for _ in range(max(repeat, KILLS)):
                    total.add(side.name, took_s := _kill_worker(scene))
                    settle(side)
                    _add_phases(phases, side, took_s)
            with scenario() as scene:
                _start(side := Torchrun(worker=worker, env=env, has_events=False), scene)
                for _ in range(repeat):
                    total.add(side.name, _kill_worker(scene))
    return cases


def environment(folder):
    return {
        "HF_HOME": str(folder / "hf"),
        "HF_HUB_OFFLINE": "1",
        "WANDB_MODE": "disabled",
        "PATH": f"{sysconfig.get_path('scripts')}:{os.environ['PATH']}",  # for ninja
    }


def write_inputs(folder):
    """Write two data sets, a tiny GPT-2 with its real tokenizer, and a tokenizer for the 2,048 tokens of torchtitan."""
    import transformers

    try:
        tokenizer = transformers.AutoTokenizer.from_pretrained(TOKENIZER)
    except OSError as error:
        raise BenchFailed(f"cannot get the tokenizer of {TOKENIZER}: {error}") from error
    transformers.set_seed(0)
    config = transformers.GPT2Config(n_embd=32, n_layer=2, n_head=2, n_positions=128)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder / "model")
    tokenizer.save_pretrained(folder / "model")
    draw, words = random.Random(0), sorted(it for it in tokenizer.get_vocab() if it.isascii() and it.isalpha())
    texts = [" ".join(draw.choices(words, k=8)) for _ in range(TEXTS)]
    tokenizer.train_new_from_iterator(texts, 2000).save_pretrained(folder / "small")
    for name, rows in (
        ("texts", [{"text": it} for it in texts]),
        ("pairs", [{"prompt": it, "chosen": " yes", "rejected": " no"} for it in texts]),
    ):
        (folder / name).mkdir()
        (folder / name / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    automatic = ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_accumulation_steps")
    (folder / "zero.json").write_text(
        json.dumps({"zero_optimization": {"stage": 1}} | dict.fromkeys(automatic, "auto"))
    )


def _start(side, scene):
    side.prepare(scene)
    side.node(scene, 0, "1", 2)
    return _first_step(scene, 0)


def _first_step(scene, offset):
    """Return the instant at which the output behind this offset shows a first step."""
    launcher = scene.launchers[0]
    log = scene.log_of(launcher)
    if not wait_for(lambda: FIRST_STEP.search(log.read_bytes(), offset), BOUND_S, lambda: launcher.poll() is not None):
        raise BenchFailed(f"no first step\n{scene.log_tails(40)}")
    return time.time()


def _kill_worker(scene):
    time.sleep(1.0)  # all ranks have printed their first step
    offset = scene.log_of(scene.launchers[0]).stat().st_size
    for process in psutil.Process(scene.launchers[0].pid).children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            if process.environ().get("RANK") == "1" and process.parent().environ().get("RANK") is None:
                killed_at = sigkill(process.pid)
                return _first_step(scene, offset) - killed_at
    raise BenchFailed(f"rank 1 does not run\n{scene.log_tails()}")


def _add_phases(case, side, took_s):
    """Add the times that `rdzvctl startup` shows, and the rest."""
    startup = startups(side)[0].startup
    seconds = {name: getattr(startup, f"{name}_ms") / 1000 for name in PHASES}
    own_s = sum(seconds.values())
    for name, value in {**seconds, OWN: own_s, "set-up and first step": took_s - own_s}.items():
        case.add(name, value)
    for it in startup.not_preloaded:
        print(f"    not preloaded: {it.package}, {it.cost_ms} ms: {it.reason}")


BENCHES = {name: lambda repeat, name=name: restarts(repeat, [name]) for name in PROGRAMS}
