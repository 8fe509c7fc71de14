"""Three hand-written loops. Each resumes by itself, and has one line for the rescue."""

import copy

import torch
from torch.nn.parallel import DistributedDataParallel

import rdzv
from tests.support.e2e.workers.rescued.common import Samples, digest, network, rank

STEPS, EVERY = 24, 10


def train(case):
    model = network(case)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.03)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    case.output.mkdir(exist_ok=True)
    return {"dict": _with_dict, "state": _with_state, "accelerate": _with_accelerate}[case["format"]](
        case, model, optimizer, schedule
    )


def _step(case, step, model, optimizer, schedule):
    case.at("begin", step + 1)
    for part in range(case["accumulation"]):
        batch = torch.utils.data.default_collate(list(Samples(4, 1000 * step + 10 * part + rank())))
        torch.nn.functional.mse_loss(model(batch["inputs"]), batch["labels"]).backward()
    case.at("gradients", step + 1)
    optimizer.step()
    case.at("update", step + 1)
    schedule.step()
    optimizer.zero_grad()


def _with_dict(case, model, optimizer, schedule):
    path, average, start = case.output / "ckpt.pt", copy.deepcopy(model).requires_grad_(False), 0
    parts = {"model": DistributedDataParallel(model), "optimizer": optimizer, "schedule": schedule, "average": average}
    if path.exists():
        saved = torch.load(path)
        start = saved["step"]
        for name, part in parts.items():
            part.load_state_dict(saved[name])
    for step in range(start, STEPS):
        torch.manual_seed(1000 * step + rank())
        _step(case, step, parts["model"], optimizer, schedule)
        with torch.no_grad():
            for mean, weight in zip(average.parameters(), model.parameters(), strict=True):
                mean.lerp_(weight, 0.1)
        rdzv.rescue_point(path, step=step + 1, **parts)
        case.at("end", step + 1)
        if (step + 1) % EVERY == 0 and rank() == 0:
            with rdzv.publish(path) as temporary:
                torch.save({"step": step + 1} | {name: it.state_dict() for name, it in parts.items()}, temporary)
    return {"weights": digest(model.state_dict()), "average": digest(average.state_dict())}


def _with_state(case, model, optimizer, schedule):
    path, wrapped = case.output / "ckpt.pt", DistributedDataParallel(model)
    torch.manual_seed(rank())
    state = rdzv.State(model=model, optimizer=optimizer, schedule=schedule)
    state.restore(path)
    while state.step < STEPS:
        _step(case, state.step, wrapped, optimizer, schedule)
        state.step += 1
        rdzv.rescue_point(path, state)
        case.at("end", state.step)
        if state.step % EVERY == 0:
            state.save(path)
    return {"weights": digest(model.state_dict())}


def _with_accelerate(case, model, optimizer, schedule):
    import accelerate

    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    accelerator = accelerate.Accelerator(cpu=True, step_scheduler_with_optimizer=False)
    path = case.output / "state"
    wrapped, optimizer, prepared = accelerator.prepare(model, optimizer, schedule)
    torch.manual_seed(rank())
    if path.exists():
        accelerator.load_state(path)
    for step in range(schedule.last_epoch, STEPS):
        _step(case, step, wrapped, optimizer, prepared)
        rdzv.rescue_point(path, accelerator, step=step + 1)
        case.at("end", step + 1)
    return {"weights": digest(model.state_dict())}
