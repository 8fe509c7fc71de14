"""The training of a recipe, with rdzv or with torch alone."""

import contextlib
import hashlib
import itertools
import os
import random
import signal
import sys
from types import SimpleNamespace

import numpy
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

import rdzv
from tests.inprocess.differential.recipe import BATCHES, STEPS

WIDTH = 136  # a layer is a large tensor
BATCH = 4


class Model(nn.Module):
    def __init__(self, parts):
        super().__init__()
        self.parts = parts
        self.last = nn.Linear(WIDTH, 1)  # not in the order of their gradients
        self.first, self.second, self.third = nn.Linear(2, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.norm = nn.BatchNorm1d(WIDTH) if "batch norm" in parts else nn.Identity()
        self.dropout = nn.Dropout(0.2 * ("dropout" in parts))
        if "tied weights" in parts:
            self.third.weight = self.second.weight
        self.register_buffer("table", torch.rand(WIDTH, WIDTH) if "table" in parts else torch.ones(1, 1))
        self.register_buffer("queue", torch.zeros(WIDTH, WIDTH))

    def forward(self, batch):
        if "queue" in self.parts and self.training:
            self.queue.data.add_(0.01)  # torch does not count this change
        hidden = self.dropout(self.norm(self.first(batch))) * self.table[0] + self.queue[0]
        return self.last(self.third(self.second(hidden).tanh()).tanh())


class Reader:
    def __init__(self, rank):
        self.position = 1000 * rank

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, saved):
        self.position = saved["position"]

    def take(self):
        self.position += BATCH
        return torch.arange(self.position - BATCH, self.position)


class Average:
    def __init__(self, model):
        self.shadow = {name: it.detach().clone() for name, it in model.named_parameters()}

    def state_dict(self):
        return self.shadow

    def load_state_dict(self, saved):
        for name, it in saved.items():
            self.shadow[name].copy_(it)

    def update_parameters(self, model):
        for name, it in model.named_parameters():
            self.shadow[name].data.lerp_(it.data, 0.1)


def make_values(recipe, rank):
    """Return what the script has before its loop. `seen` and `reader` belong to the rank."""
    parts = recipe.parts
    torch.manual_seed(recipe.seed)
    model = Model(parts)
    values = {"model": model, "epoch": 0, "seen": []}
    layers = [model.second, model.third, model.norm, *([] if "late group" in parts else [model.first])]
    learning = list(dict.fromkeys(it for layer in layers for it in layer.parameters()))
    if "second optimizer" in parts:
        values["second"] = torch.optim.Adam(model.last.parameters(), lr=0.01)
    else:
        learning += model.last.parameters()
    if "bare parameter" in parts:
        learning.append(values.setdefault("scale", nn.Parameter(torch.ones(()))))
    options = {"momentum": 0.9} if recipe.optimizer == "SGD" else {}
    values["optimizer"] = getattr(torch.optim, recipe.optimizer)(learning, lr=0.01, **options)
    if recipe.scheduler and "late group" not in parts:
        values["scheduler"] = torch.optim.lr_scheduler.ExponentialLR(values["optimizer"], 0.9)
    if recipe.ema:
        averaged = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
        values["ema"] = averaged if recipe.ema == "module" else Average(model)
    if "scaler" in parts:
        values["scaler"] = torch.amp.GradScaler("cpu", growth_interval=3)
    if "generator" in parts:
        values["noise"] = torch.Generator().manual_seed(rank)
    values |= make_data(recipe, rank)
    for seed in (torch.manual_seed, random.seed, numpy.random.seed):
        seed(recipe.seed + rank)
    return values


def make_data(recipe, rank):
    if recipe.data in ("random", "reader"):
        return {"reader": Reader(rank)} if recipe.data == "reader" else {}
    samples = range(BATCH * BATCHES * recipe.size)
    own = {"sampler": DistributedSampler(samples, recipe.size, rank)}
    if recipe.data != "loader":
        torch.manual_seed(rank)
        samples, own = range(BATCH * BATCHES), {"shuffle": True}
    return {"loader": StatefulDataLoader(samples, BATCH, num_workers=recipe.loader_processes, **own)}


class Training:
    def __init__(self, recipe, state, at_step):
        self.recipe, self.parts, self.state = recipe, recipe.parts, state
        self.at_step = at_step
        self.kept = None

    def run(self, step, save):
        """Train to the end. `step` returns the context manager of a step."""
        state = self.state
        self.wrap()
        while state.step < STEPS:
            for batch in self.epoch():
                self.at_step(state.step)
                if "freezing" in self.parts and state.step == 5 and self.recipe.size > 2:
                    self.wrap()
                with step():
                    loss = self.step(batch)
                if "mean loss" in self.parts:
                    dist.all_reduce(loss)
                if state.step % 3 == 0:
                    save()
                if "evaluation" in self.parts and state.step % 2 == 0:
                    self.evaluate()
            if self.recipe.data.endswith("loader"):
                state.epoch += 1
                if self.recipe.scheduler == "each epoch" and hasattr(state, "scheduler"):
                    state.scheduler.step()
                save()

    def wrap(self):
        self.ddp = None
        unused = "freezing" in self.parts and (self.state.step < 5 or self.recipe.size == 2)
        self.ddp = DistributedDataParallel(self.state.model, init_sync=False, find_unused_parameters=unused)

    def epoch(self):
        if self.recipe.data == "loader":
            self.state.loader.sampler.set_epoch(self.state.epoch)
        if self.recipe.data.endswith("loader"):
            return self.state.loader
        return [None]

    def samples(self, batch):
        if self.recipe.data == "reader":
            return self.state.reader.take()
        if self.recipe.data == "kept iterator":
            self.kept = self.kept or itertools.chain.from_iterable(itertools.repeat(self.state.loader))
            return next(self.kept)
        return torch.randint(1000, (BATCH,)) if batch is None else batch

    def step(self, batch):
        state, parts = self.state, self.parts
        self.change_plan()
        if "zero_grad last" not in parts:
            self.zero_grad()
        samples = self.samples(batch)
        state.seen.append(samples.tolist())
        scaler = getattr(state, "scaler", None) or torch.amp.GradScaler("cpu", enabled=False)
        for index, micro_batch in enumerate(samples.chunk(self.recipe.micro_batches), 1):
            with self.ddp.no_sync() if index < self.recipe.micro_batches else contextlib.nullcontext():
                loss = self.loss(micro_batch)
                scaler.scale(loss * (torch.inf if "scaler" in parts and state.step == 5 else 1)).backward()
        if "bare parameter" in parts:
            dist.all_reduce(state.scale.grad)
        if "clipping" in parts:
            scaler.unscale_(state.optimizer)
            nn.utils.clip_grad_norm_(state.optimizer.param_groups[0]["params"], 0.5)
        scaler.step(state.optimizer)
        if "second optimizer" in parts and state.step % 3 == 2:
            scaler.step(state.second)
        scaler.update()
        if self.recipe.scheduler == "each step" and hasattr(state, "scheduler"):
            state.scheduler.step()
        if self.recipe.ema:
            state.ema.update_parameters(state.model)
        if "zero_grad last" in parts:
            self.zero_grad()
        return loss.detach()

    def change_plan(self):
        state = self.state
        if "late group" in self.parts and state.step == 2:
            state.optimizer.add_param_group({"params": state.model.first.parameters(), "lr": 0.02})
        if "freezing" in self.parts and state.step == 4:
            state.model.second.bias.requires_grad_(False)
            state.model.norm.eval()

    def zero_grad(self):
        self.state.model.zero_grad()
        self.state.optimizer.zero_grad()

    def loss(self, samples):
        batch = torch.stack([samples.sin(), samples.cos()], dim=1)
        if "generator" in self.parts:
            batch += torch.rand(batch.shape, generator=self.state.noise)
        batch += (random.gauss(0, 1) if "python" in self.parts else 0) + (
            numpy.random.randn() if "numpy" in self.parts else 0
        )
        return (self.ddp(batch) * getattr(self.state, "scale", 1) - batch[:, :1]).square().mean()

    def evaluate(self):
        modes = {module: module.training for module in self.state.model.modules()}
        self.state.model.eval()
        with torch.no_grad():
            dist.all_reduce(self.state.model(torch.ones(2, 2)))
        for module, training in modes.items():
            module.training = training


def result(state, names):
    """Return a digest of each part of the training, and the samples."""

    def flat(value):
        if isinstance(value, dict):
            return [(key, flat(value[key])) for key in sorted(value, key=str)]
        if isinstance(value, list | tuple):
            return list(map(flat, value))
        return value.detach().numpy().tobytes() if isinstance(value, torch.Tensor) else value

    values = {name: getattr(state, name) for name in names if name not in ("loader", "noise", "seen")}
    found = {name: it.state_dict() if hasattr(it, "state_dict") else it for name, it in values.items()}
    found["modes"] = (
        [it.training for it in state.model.modules()],
        [it.requires_grad for it in state.model.parameters()],
    )
    found["next draws"] = torch.rand(1), random.random(), numpy.random.rand()
    digests = {name: hashlib.sha256(repr(flat(it)).encode()).hexdigest()[:8] for name, it in found.items()}
    return {**digests, "samples": state.seen}


def with_torch_alone(recipe):
    dist.init_process_group("gloo")
    values = make_values(recipe, dist.get_rank())
    state = SimpleNamespace(step=0, **values)

    @contextlib.contextmanager
    def step():
        yield
        state.step += 1

    training = Training(recipe, state, lambda _: None)
    training.run(step, lambda: None)
    found = result(state, values)
    dist.barrier()
    return found


class Killer:
    """Kills this process at a call of any function, also one of torch or rdzv."""

    def __init__(self, recipe):
        self.recipe = recipe
        self.calls, self.limit = 0, None
        self.pid = os.getpid()

    def at_step(self, step):
        for kill in self.recipe.kills[int(os.environ["RENDEZVOUSD_ROUND"]) - 1 :][:1]:
            if kill.rank == int(os.environ["RANK"]) and step >= kill.step - 1:
                if self.limit is not None:  # this step was shorter than the one before it
                    os.kill(self.pid, signal.SIGKILL)
                self.limit = self.calls * kill.part if self.calls else None
                self.calls = 0
                sys.setprofile(self.count)
                return
        sys.setprofile(None)
        self.calls, self.limit = 0, None

    def count(self, *_):
        self.calls += 1
        if self.limit is not None and self.calls >= self.limit and os.getpid() == self.pid:
            os.kill(self.pid, signal.SIGKILL)


def with_faults(recipe, checkpoint):
    values = make_values(recipe, int(os.environ["RANK"]))
    state = rdzv.State(**{name: rdzv.PerRank(it) if name in ("seen", "reader") else it for name, it in values.items()})
    training = Training(recipe, state, Killer(recipe).at_step)
    saves = recipe.recovery == "process"
    for world in rdzv.rounds(state):
        with world.process_group("gloo"):
            state.restore(checkpoint)
            training.run(lambda: world.step(state), lambda: saves and state.save(checkpoint))  # noqa: B023
    sys.setprofile(None)
    return result(state, values)
