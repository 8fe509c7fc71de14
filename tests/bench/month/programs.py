"""The commands of the two programs, and the weights that they save at their end."""

import hashlib

from tests.bench.failure import WORKLOADS, command_of
from tests.bench.month.schedule import CHECKPOINT_STEPS
from tests.bench.public_programs import environment

NAMES = {"torchtitan": "torchtitan, FSDP2", "sft": "TRL SFT, DDP"}


def command(program, steps, folder, *, shares_output):
    """Return the script and its arguments. `folder` has `inputs`, `shared`, and the `disk` of the present host."""
    output = folder / ("shared" if shares_output else "disk/out")
    words = command_of(program, folder / "inputs", output)
    if program == "sft":
        arguments = [*words[2:], f"--max_steps={steps}", "--save_strategy=steps", f"--save_steps={CHECKPOINT_STEPS}"]
    else:
        # Each rank writes a part of torchtitan's checkpoint, which is whole only in a shared folder.
        saves = [f"--checkpoint.interval={CHECKPOINT_STEPS}", f"--checkpoint.folder={folder}/shared/checkpoint"]
        arguments = [
            *words[1:],
            f"--training.steps={steps}",
            "--debug.seed=0",
            "--activation-checkpoint.mode=none",
            *saves,
        ]
    return [str(WORKLOADS / f"month_{program}.py"), *arguments]


def variables(folder, gpu_s):
    return environment(folder / "disk") | {
        "MONTH_GPU_S": str(gpu_s),
        "MONTH_ORDERS": str(folder / "disk"),
        "MONTH_DATA": str(folder / "inputs/texts"),
        "MONTH_SHARED": str(folder / "shared"),
        "OMP_NUM_THREADS": "1",
        "PYTHONUNBUFFERED": "1",
    }


def digest_of_weights(program, steps, folder):
    """Return a digest of each bit of the final weights that a successful job has saved."""
    import safetensors.torch
    import torch
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    if program == "sft":
        (path,) = [*folder.glob("shared/model.safetensors"), *folder.glob("disks/*/out/model.safetensors")]
        weights = safetensors.torch.load_file(path)
    else:
        dcp_to_torch_save(folder / f"shared/checkpoint/step-{steps}", folder / "shared/weights.pt")
        weights = torch.load(folder / "shared/weights.pt")
    assert weights
    digest = hashlib.sha256()
    for _, tensor in sorted(weights.items()):
        assert tensor.isfinite().all()
        digest.update(tensor.numpy().tobytes())
    return digest.hexdigest()
