"""Real tools run under --wrap on two nodes, and a worker is killed. A tool that is not on PATH is skipped.

ms-swift and LLaMA-Factory pin other versions of Transformers and TRL, so each needs its own environment.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import sys
from pathlib import Path

import psutil
import pytest
import yaml

from tests.bench.public_programs import write_inputs
from tests.support.e2e.common import REPEATED_MAX
from tests.support.e2e.harness import WORKERS, JobHarness, LauncherProcess
from tests.support.ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
STEPS, KILL_AFTER = 60, 5
TRAINER = f"""--output_dir out --max_steps {STEPS} --per_device_train_batch_size 2 --logging_steps 1 --save_steps 1000
    --report_to none --disable_tqdm true"""
SCRIPT = f"{shlex.quote(str(WORKERS / 'configured.py'))} {TRAINER}"
TINY = "--use_cpu true --bf16 false --gradient_checkpointing false"
BY_VARIABLES = "env NNODES=2 NODE_RANK={rank} NPROC_PER_NODE=1 MASTER_ADDR=127.0.0.1 MASTER_PORT={port}"
FSDP2 = {"fsdp_version": 2, "fsdp_auto_wrap_policy": "TRANSFORMER_BASED_WRAP", "fsdp_reshard_after_forward": True}
ACCELERATE = {
    "ddp": {"distributed_type": "MULTI_GPU"},
    "fsdp2": {"distributed_type": "FSDP", "fsdp_config": FSDP2 | {"fsdp_cpu_ram_efficient_loading": False}},
    "zero": {
        "distributed_type": "DEEPSPEED",
        "deepspeed_config": {"zero_stage": 1, "deepspeed_multinode_launcher": "standard"},
    },
}
# The program, and the command of one node.
CASES = {
    "accelerate-ddp": ("accelerate", "accelerate launch --config_file ddp.yaml --machine_rank {rank} " + SCRIPT),
    "accelerate-fsdp2": (
        "accelerate",
        "accelerate launch --config_file fsdp2.yaml --machine_rank {rank} " + SCRIPT,
    ),
    "accelerate-deepspeed": (
        "deepspeed",
        "accelerate launch --config_file zero.yaml --machine_rank {rank} " + SCRIPT,
    ),
    "deepspeed": (
        "deepspeed",
        "deepspeed --hostfile hosts --no_ssh --node_rank {rank} --master_addr 127.0.0.1 --master_port {port} "
        f"{SCRIPT} --deepspeed zero.json",
    ),
    "trl": (
        "trl",
        "trl sft --accelerate_config ddp.yaml --machine_rank {rank} --model_name_or_path model --dataset_name texts "
        f"{TINY} {TRAINER}",
    ),
    "swift": (
        "swift",
        f"{BY_VARIABLES} swift sft --model model --model_type qwen2 --template default --tuner_type full "
        f"--dataset chats.json --torch_dtype float32 --ddp_backend gloo --dataloader_num_workers 0 "
        f"--check_model false {TINY} {TRAINER}",  # the check would connect to ModelScope
    ),
    "llamafactory": (
        "llamafactory-cli",
        f"{BY_VARIABLES} FORCE_TORCHRUN=1 llamafactory-cli train --model_name_or_path model --stage sft --do_train "
        f"--finetuning_type full --template default --dataset_dir . --dataset chats {TINY} {TRAINER}",
    ),
}


def write_files(folder: Path, port: int) -> None:
    import transformers

    write_inputs(folder)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = transformers.Qwen2Config(vocab_size=50257, num_hidden_layers=1, **sizes)  # ms-swift has no GPT-2
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder / "model")
    chats = [{"instruction": f"Add 1 to {it}.", "input": "", "output": str(it + 1)} for it in range(400)]
    (folder / "chats.json").write_text(json.dumps(chats))
    (folder / "dataset_info.json").write_text(json.dumps({"chats": {"file_name": "chats.json"}}))
    (folder / "hosts").write_text("a slots=1\nb slots=1\n")
    common = {"compute_environment": "LOCAL_MACHINE", "num_machines": 2, "num_processes": 2, "mixed_precision": "no"}
    common |= {"main_process_ip": "127.0.0.1", "main_process_port": port, "same_network": True}
    for name, settings in ACCELERATE.items():
        (folder / f"{name}.yaml").write_text(yaml.safe_dump(common | settings))


def steps(text: str) -> int:
    return len(re.findall(r"\{'loss': ", text))


def worker_of(node: LauncherProcess) -> psutil.Process:
    below = psutil.Process(node.process.pid).children(recursive=True)
    return next(it for it in below if it.status() != psutil.STATUS_ZOMBIE and "RANK" in it.environ())


@pytest.mark.parametrize("case", CASES)
def test_a_tool_recovers_from_a_killed_worker(jobs: JobHarness, case: str) -> None:
    program, command = CASES[case]
    if shutil.which(program, path=PATH) is None:
        pytest.skip(f"{program} is not on PATH")
    write_files(jobs.directory, port := free_port())
    path = f"{Path(shutil.which(program, path=PATH)).parent}:{PATH}"
    env = {"PATH": path, "PET_START_METHOD": "zygote", "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    env |= {name: str(jobs.directory / "cache") for name in ("HF_HOME", "MODELSCOPE_CACHE", "TORCH_EXTENSIONS_DIR")}
    nodes = []
    for rank, name in enumerate("ab"):
        ours = [shutil.which("rdzvrun", path=PATH), "--rescue", "--max-restarts=1", f"--node-name={name}", "--wrap"]
        theirs = shlex.split(command.format(rank=rank, port=port))
        nodes.append(jobs.start(name, *ours, *theirs, env=env, directory=jobs.directory))
        nodes[0].prints("run id")  # accelerate refuses machine 0 if the other node has taken the port
    a, b = nodes
    a.prints("round 1")
    jobs.until(lambda: steps(a.text()) >= KILL_AFTER, "the training runs")
    worker_of(b).kill()
    assert [node.ends() for node in nodes] == [0, 0]
    assert a.printed("round 1 is over: rank 1 on b was killed by SIGKILL")
    assert a.printed("round 2: 2 nodes")
    assert STEPS <= steps(a.text()) <= STEPS + REPEATED_MAX
    is_sharded = "fsdp2" in case or "deepspeed" in case
    assert not is_sharded or "resuming from the snapshot of step" in a.text()
    wrappers = {"accelerate-ddp": "DistributedDataParallel", "accelerate-fsdp2": "FSDP"}
    if "configured.py" in command:
        assert f"trained as {wrappers.get(case, 'DeepSpeedEngine')}" in a.text()
