"""A cell in a hand-written loop, with DDP or FSDP2."""

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import rdzv
from tests.bench.structures.worker import marks
from tests.bench.structures.worker.data import collate
from tests.bench.structures.worker.logs import Log


def _shard(model):
    for layer in model.model.layers:
        fully_shard(layer)
    return fully_shard(model)


def train(cell, model, data, _folder):
    dist.init_process_group("gloo")
    marks.begin(cell)
    wrapped = _shard(model) if cell.is_sharded else torch.nn.parallel.DistributedDataParallel(model)
    weights = [it for it in model.parameters() if it.requires_grad]
    # The first fused update of DTensors takes torch a time that grows with the square of a group's size.
    size = 400 if cell.is_sharded else len(weights)
    groups = [{"params": weights[at : at + size]} for at in range(0, len(weights), size)]
    optimizer = torch.optim.AdamW(groups, 1e-4, fused=True)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
    # The share of one rank in a job that is large enough for an epoch of `cell.steps`.
    ranks = max(dist.get_world_size(), len(data) // (cell.steps * cell.batch))
    sampler = DistributedSampler(data, ranks, dist.get_rank(), drop_last=True)
    loader = DataLoader(data, cell.batch, sampler=sampler, num_workers=cell.loaders, collate_fn=collate)
    log = Log(cell)
    state = rdzv.State(model=model, optimizer=optimizer)
    for epoch in rdzv.epochs(state, range(cell.epochs)):
        marks.mark("epoch")
        sampler.set_epoch(epoch)
        for at, batch in rdzv.batches(state, loader):
            loss = wrapped(**batch)["loss"]
            loss.backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            log.add(loss)
            if at + 1 == cell.steps:
                break
    del wrapped
    dist.destroy_process_group()
