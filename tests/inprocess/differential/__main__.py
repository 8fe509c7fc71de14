"""Compare random training loops with faults with the same loops in torch alone."""

import argparse
import gc
import sys
import tempfile
import warnings
from pathlib import Path

import torch
import torch._dynamo  # optimizers import it

import rdzv.inprocess.repeat
import rdzv.inprocess.round_store
import rdzv.inprocess.rounds
import rdzv.inprocess.sharing  # noqa: F401
from tests.inprocess.differential import training
from tests.inprocess.differential.forks import Job, JobFailed
from tests.inprocess.differential.recipe import draw


def compare(recipe, folder):
    """Return what differs. Raises JobFailed."""
    calm = Job(lambda: training.with_torch_alone(recipe), [recipe.size], folder).run()
    job = Job(
        lambda: training.with_faults(recipe, folder / "checkpoint.pt"),
        [recipe.size],
        folder,
        survive=recipe.recovery == "inprocess",
        shuffle=recipe.seed if recipe.moves_ranks else None,
    )
    found = [
        f"rank {rank}, {name}: {one[name]} has become {other[name]}"
        for rank, (one, other) in enumerate(zip(calm, job.run(), strict=True))
        for name in one
        if one[name] != other[name]
    ]
    warned = [line for line in job.log.read_text().splitlines() if line.startswith("rdzv: ") and "killed" not in line]
    return found + warned + (["no worker was killed"] if job.rounds == 1 else [])


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.inprocess.differential", description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed (0)")
    parser.add_argument("--seeds", type=int, default=200, help="the number of seeds (200)")
    options = parser.parse_args()
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")  # of torch, about the order of schedulers and the number of loader processes
    gc.freeze()  # forks then copy fewer pages
    failed = []
    for seed in range(options.first, options.first + options.seeds):
        with tempfile.TemporaryDirectory(prefix="rdzv-differential-") as folder:
            try:
                problems = compare(draw(seed), Path(folder))
            except JobFailed as error:
                problems = [str(error)]
        if problems:
            failed.append(seed)
            print(draw(seed), *problems, sep="\n  ", flush=True)
    print(f"{options.seeds - len(failed)} of {options.seeds} seeds give the same bits; others: {failed}")
    return int(bool(failed))


sys.exit(main())
