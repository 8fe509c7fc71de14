"""The script for Lightning with ModelParallelStrategy: fsdp2, hsdp, tp, or 2d for FSDP2 with tensor parallelism."""

import torch
from pytorch_lightning.strategies import ModelParallelStrategy
from torch.distributed.checkpoint import FileSystemReader, load
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from tests.support.e2e.workers.rescued import with_lightning
from tests.support.e2e.workers.rescued.common import Samples
from tests.support.e2e.workers.rescued.shard_faults import faults_in_shards


class Model(with_lightning.Model):
    def configure_model(self):
        sharding, mesh = self.plan["sharding"], self.device_mesh["data_parallel"]
        if isinstance(self.body[4].weight, DTensor):
            return
        if sharding in ("tp", "2d"):
            plan = {"4": ColwiseParallel(), "6": RowwiseParallel()}
            parallelize_module(self.body, self.device_mesh["tensor_parallel"], plan)
        if sharding == "hsdp":
            mesh = init_device_mesh("cpu", (2, mesh.size() // 2), mesh_dim_names=("replicate", "shard"))
        for part in () if sharding == "tp" else (self.body[4], self.body):
            fully_shard(part, mesh=mesh, reshard_after_forward=True)

    def configure_gradient_clipping(self, optimizer, *_, **__):
        """torch cannot take one norm of tensors on several meshes."""
        for it in self.parameters():
            if it.grad is not None and self.plan["sharding"] in ("fsdp2", "hsdp"):
                torch.nn.utils.clip_grad_norm_(it, 1.0)

    def on_validation_start(self):
        if self.plan["swaps"]:
            for it in self.parameters():
                it.data.neg_()

    on_validation_end = on_validation_start

    def test_step(self, batch):
        self.validation_step(batch)

    def _groups(self):
        return 1  # a new group is not covered


class Declaring(Model):
    """Only its hooks can carry its counter."""

    def __init__(self, case):
        super().__init__(case)
        count = [0]
        self.counter = lambda: count

    def training_step(self, batch):
        self.counter()[0] += 1
        return super().training_step(batch) * (1 + self.counter()[0] % 3)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["count"] = self.counter()

    def on_load_checkpoint(self, checkpoint):
        self.counter()[:] = checkpoint["count"]


def weights_in(path):
    if path.is_file():
        return with_lightning.weights_in(path)
    known = FileSystemReader(path).read_metadata().state_dict_metadata
    found = {name: torch.empty(it.size, dtype=it.properties.dtype) for name, it in known.items() if hasattr(it, "size")}
    load(found, checkpoint_id=path, no_dist=True)
    return found


def train(case):
    size = torch.distributed.get_world_size()
    width = {"tp": size, "2d": 2}.get(case["sharding"], 1)

    def strategy():
        return ModelParallelStrategy(size // width, width, save_distributed_checkpoint=not case["consolidated"])

    def finish(trainer, model):
        found = {name: it.full_tensor() if isinstance(it, DTensor) else it for name, it in model.state_dict().items()}
        found = {name: it.clone() for name, it in found.items()}
        if case["tests"]:
            (result,) = trainer.test(model, torch.utils.data.DataLoader(Samples(16, 3), 4), "best", verbose=False)
            found["test"] = torch.tensor(result["loss"])
        return found

    with faults_in_shards(case):
        return with_lightning.train(case, Declaring if case["declares"] else Model, strategy, weights_in, finish)
