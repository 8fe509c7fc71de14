"""Hand-written loops. Each `with_` function returns values for the state, and the forward and backward pass."""

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp

import rdzv
from tests.support.e2e.workers.layouts.common import DEVICE, RANK, STEPS, Block, Net, rows


class Factored(torch.optim.Optimizer):
    """Its state has other shapes and types than its weights."""

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            state, grad = self.state[weight], weight.grad.to_local()
            state["rows"] = state.get("rows", 1) + grad.square().sum(-1, keepdim=True)
            state["signs"] = [*state.get("signs", [])[-1:], grad.sign().flatten().to(torch.int8)]
            weight.to_local().sub_(0.01 * sum(state["signs"]).view_as(grad) / state["rows"])


def shard(model, words):
    dtype = torch.bfloat16 if "bf16" in words else None
    if "fsdp1" in words:
        return fsdp.FullyShardedDataParallel(
            model,
            device_id=DEVICE,
            auto_wrap_policy=fsdp.wrap.ModuleWrapPolicy({Block}),
            use_orig_params="orig" in words,
            sharding_strategy=fsdp.ShardingStrategy["SHARD_GRAD_OP" if "grad_op" in words else "FULL_SHARD"],
            mixed_precision=fsdp.MixedPrecision(dtype, dtype, dtype),
            cpu_offload=fsdp.CPUOffload("offload" in words),
        )
    offload = fsdp.CPUOffloadPolicy() if "offload" in words else fsdp.OffloadPolicy()
    mesh = dist.init_device_mesh(DEVICE.type, (2,))
    for it in (model.first, model.second, model):
        fsdp.fully_shard(it, mesh=mesh, mp_policy=fsdp.MixedPrecisionPolicy(dtype), offload_policy=offload)
    return model


def with_fsdp(words, width):
    model, average = shard(Net(width), words), shard(Net(width).requires_grad_(False).eval(), words)
    pairs = list(zip(average.parameters(), model.parameters(), strict=True))

    @torch.no_grad()
    def evaluate():
        model.eval()(rows(4).to(DEVICE))
        model.train()

    def learn(batch):
        if "fsdp2" in words:
            average.reshard()
        elif average._is_root:
            for it in average.fsdp_modules(average) if "grad_op" in words else [average]:
                it._handle.reshard(True)
        with torch.no_grad():
            for old, new in pairs:
                old.lerp_(new, 0.2)
            reference = average(batch)["loss"]
        (model(batch)["loss"] * reference).backward()

    if "evaluated" in words:
        evaluate()
    return {"model": model, "average": average}, learn, evaluate


def with_pipeline(_, width):
    from torch.distributed import pipelining

    model = (Block(8, width), nn.Sequential(Block(width, width), nn.Linear(width, 8)))[RANK]
    schedule = pipelining.Schedule1F1B(pipelining.PipelineStage(model, RANK, 2, DEVICE), 2, nn.functional.mse_loss)
    return {"model": model}, lambda it: schedule.step(target=it.cos()) if RANK else schedule.step(it), bool


def with_experts(_, width):
    """The experts begin with equal weights, and get no gradient in the first step."""
    from torch.distributed.nn.functional import all_to_all_single

    model = nn.Sequential(Block(8, width), Block(width, width), nn.Linear(width, 8))
    nn.init.zeros_(model[2].weight)

    def learn(batch):
        hidden = batch
        for layer in model[:2]:
            hidden = all_to_all_single(torch.empty(4, width), layer(hidden))
        (model[2](hidden) - batch).square().mean().backward()
        for it in model[::2].parameters():
            dist.all_reduce(it.grad)

    return {"model": model}, learn, bool


def train(words, width, faults):
    models, learn, evaluate = {"pipeline": with_pipeline, "experts": with_experts}.get(words[0], with_fsdp)(
        words, width
    )
    getattr(models["model"], "reshard", bool)()
    weights = list(models["model"].parameters())
    optimizers = [Factored(weights, {}) if "factored" in words else torch.optim.AdamW(weights, 0.01)]
    if "muon" in words:
        optimizers = [torch.optim.Muon(weights[::2], 0.01), torch.optim.AdamW(weights[1::2], 0.01)]
    state = rdzv.State(**models, optimizers=optimizers)
    for at, batch in rdzv.batches(state, rows(8 * STEPS)[RANK::2].contiguous().split(4)):
        learn(batch.to(DEVICE))
        faults(at + 1)
        for it in optimizers:
            it.step()
            it.zero_grad()
        if at % 3 == 2:
            evaluate()
    return models.values()
