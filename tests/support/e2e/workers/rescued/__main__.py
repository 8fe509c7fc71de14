"""python -m tests.support.e2e.workers.rescued FOLDER: run each plan of FOLDER/plans.json that has no result yet."""

import importlib
import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from rdzv.rescue.worker.stores.slots import pace
from tests.support.e2e.workers.gaps import save_one_step_in
from tests.support.e2e.workers.large_job import as_large_job, with_long_steps
from tests.support.e2e.workers.rescued.common import Case

folder = Path(sys.argv[1])
plans = json.loads((folder / "plans.json").read_text())
trainings = {it["kind"]: importlib.import_module(f"{__package__}.with_{it['kind']}") for it in plans}
if plans[0].get("large_job"):
    as_large_job()
if plans[0].get("large_state"):
    with_long_steps()
    pace.SMALL_BYTES = 0
torch.set_num_threads(1)
dist.init_process_group("gloo")
for plan in plans:
    case = Case(folder / str(plan["seed"]), plan)
    if not case.result.exists():
        print(f"training {plan['seed']}", flush=True)
        case.guard()
        save_one_step_in(case["gap"] or 0)
        if case["no_memory"]:  # for this plan and all later ones
            pace.room_for_slots = lambda *_, **__: 0
            with_long_steps()
        result = trainings[plan["kind"]].train(case)
        dist.barrier()
        if dist.get_rank() == 0:
            case.output.mkdir(exist_ok=True)
            (case.output / "predictions").write_bytes(bytes(case["predictions"] or 0))
            case.result.write_text(json.dumps(result))
        dist.barrier()
dist.destroy_process_group()
