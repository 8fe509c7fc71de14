"""A hand-written loop with `rdzv.epochs()` and `rdzv.batches()`. Only some plans have code to resume."""

import copy
import os
from itertools import count

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import rdzv
from tests.support.e2e.workers.rescued.common import Samples, digest, network, rank

EPOCHS, STEPS, EVERY = 3, 16, 4


def train(case):
    case.output.mkdir(exist_ok=True)
    results, before = [], os.getcwd()
    os.chdir(case.output)  # the rescue is beside it
    for call in range(case["calls"]):
        case.call = call
        torch.manual_seed(case["seed"] + case.call)
        results.append(Run(case).train())
    os.chdir(before)
    return results


class Stream(IterableDataset):
    """It shuffles with the default generator while it is read."""

    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        left = list(range(rank(), len(self.samples), dist.get_world_size()))
        while left:
            yield self.samples[left.pop(torch.randint(min(len(left), 8), ()))]


def read_ahead(loader):
    batches = iter(loader)
    last = next(batches)
    for batch in batches:
        yield last
        last = batch
    yield last


class Run:
    def __init__(self, case):
        self.case, self.model, self.accelerator = case, network(case), None
        weights = list(self.model.parameters())
        parts = (weights[:2], weights[2:]) if case["two_optimizers"] else (weights,)
        self.optimizers = [torch.optim.AdamW(it, lr=0.03) for it in parts]
        self.schedule = torch.optim.lr_scheduler.ExponentialLR(self.optimizers[-1], 0.97)
        self.plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(self.optimizers[0], patience=0, threshold=0.3)
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=3, enabled=case["precision"] == "fp16")
        self.average = copy.deepcopy(self.model).requires_grad_(False) if case["average"] else None
        self.loader = self.make_loader()
        self.held_out = DataLoader(Samples(8, 1), batch_size=4, **self.processes())
        self.wrapped = DistributedDataParallel(self.model)
        self.state = rdzv.State(model=self.wrapped, average=self.average, schedule=self.schedule, plateau=self.plateau)
        vars(self.state).update(best=1e9, total=torch.zeros(()))
        for number, optimizer in enumerate(self.optimizers):
            setattr(self.state, f"optimizer{number}", optimizer)
        self.path, self.start = case.output / f"ckpt-{case.call}.pt", 0
        self.resumes = case["resumes"] and case["style"] == "epochs"
        if self.resumes and self.path.exists():
            self.start = (saved := torch.load(self.path))["epoch"] + 1
            self.model.load_state_dict(saved["model"])
        torch.manual_seed(rank())

    def processes(self):
        return {"num_workers": self.case["loaders"], "persistent_workers": self.case["persistent"]}

    def make_loader(self):
        case, kind = self.case, self.case["loader"]
        samples, options = Samples(case["samples"], 0, noisy=case["noisy"]), {"batch_size": 4, **self.processes()}
        if case["stream"] and not case["loaders"]:
            return DataLoader(Stream(samples), **options)
        if kind == "accelerate":
            import accelerate

            accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
            self.accelerator = accelerate.Accelerator(cpu=True)
            self.optimizers = [self.accelerator.prepare(it) for it in self.optimizers]
            self.scaler = torch.amp.GradScaler("cpu", enabled=False)
            return self.accelerator.prepare(DataLoader(samples, shuffle=True, **options))
        if kind in ("random", "generator"):
            mine = torch.utils.data.Subset(samples, range(rank(), len(samples), dist.get_world_size()))
            generator = torch.Generator().manual_seed(rank()) if kind == "generator" else None
            return DataLoader(mine, shuffle=True, generator=generator, **options)
        if kind == "stateful":
            from torchdata.stateful_dataloader import StatefulDataLoader

            return StatefulDataLoader(samples, sampler=DistributedSampler(samples), batch_size=4)
        return DataLoader(samples, sampler=DistributedSampler(samples), **options)

    def epoch_of(self, epoch):
        if isinstance(self.loader.sampler, DistributedSampler):
            self.loader.sampler.set_epoch(epoch)
        return read_ahead(self.loader) if self.case["loader"] == "wrapped" else self.loader

    def train(self):
        {"epochs": self.by_epochs, "range": self.by_range, "endless": self.endless}[self.case["style"]]()
        self.case.at("after", self.state.step)
        dist.barrier()
        found = {"weights": digest(self.model.state_dict()), "best": self.state.best, "total": self.state.total.item()}
        return found | {"average": self.average and digest(self.average.state_dict()), "next": torch.rand(1).item()}

    def by_epochs(self):
        """Its checkpoint has only weights. It appears when a snapshot is further, so that it never wins."""
        pending = self.path.with_suffix(".pending")
        for epoch in rdzv.epochs(self.state, range(self.start, EPOCHS)):
            scale = 1 + torch.rand(()) / 10
            for i, batch in rdzv.batches(self.state, self.epoch_of(epoch)):
                self.learn(i, batch, scale)
                if i == 3 * self.case["accumulation"] and rank() == 0 and pending.exists():
                    pending.replace(self.path)
                if self.case["early"] and i + 1 == 4 * self.case["accumulation"]:
                    break
            if self.case["by_epoch"]:
                self.evaluate()
            if self.resumes and rank() == 0:
                with rdzv.publish(pending) as temporary:
                    torch.save({"epoch": epoch, "model": self.model.state_dict()}, temporary)
            self.case.at("save", self.state.step)
            dist.barrier()

    def by_range(self):
        for i, number in rdzv.batches(
            self.state, range(100, 100 + STEPS * self.case.stretch * self.case["accumulation"])
        ):
            self.learn(i, torch.utils.data.default_collate(list(Samples(4, 10 * number + rank(), noisy=True))))

    def endless(self):
        batches = (batch for epoch in count() for batch in self.epoch_of(epoch))
        for i, batch in rdzv.batches(self.state, batches):
            self.learn(i, batch)
            if self.state.step == STEPS * self.case.stretch:
                break

    def learn(self, i, batch, scale=1):
        case, state, step = self.case, self.state, self.state.step + 1
        case.at("begin", step)
        loss = scale * torch.nn.functional.mse_loss(self.wrapped(batch["inputs"]), batch["labels"])
        state.total += loss.detach()
        # Whether it overflows depends on the weights, which differ in the replayed step.
        is_large = int(self.model[0].bias[0].item() * 1e6) % 4 == 0 and step % 2
        self.scaler.scale(loss * (1e38 if self.scaler.is_enabled() and is_large else 1)).backward()
        if (i + 1) % case["accumulation"]:
            return
        case.at("gradients", step)
        for optimizer in self.optimizers:
            self.scaler.step(optimizer)
        case.at("update", step)
        self.scaler.update()
        self.model.zero_grad()
        self.schedule.step()
        state.step += 1
        if self.average is not None:
            for mean, weight in zip(self.average.parameters(), self.model.parameters(), strict=True):
                mean.data.lerp_(weight.data, 0.1)
        case.at("end", step)
        if step % (EVERY * case.stretch) == 0 and not (case["by_epoch"] and case["style"] == "epochs"):
            self.evaluate()

    def evaluate(self):
        case, state, model = self.case, self.state, self.average or self.model
        loss = torch.zeros(())
        if rank() == 0 or not case["evaluates_alone"]:
            model.eval()
            with torch.no_grad():
                for batch in self.held_out:
                    loss += torch.nn.functional.mse_loss(model(batch["inputs"]), batch["labels"])
            model.train()
        case.at("evaluation", state.step)
        dist.broadcast(loss, 0)
        dist.barrier()
        case.note(evaluation=state.step, loss=loss.item())
        case.at("save", state.step)
        state.best = min(state.best, loss.item())
        if case["plateau"]:
            self.plateau.step(loss.item())
