"""A seeded generator of data pipelines, and a script that trains with one."""

import queue
import random
import threading
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from types import SimpleNamespace

import torch
from torch.utils.data import DataLoader, IterableDataset

import rdzv

BATCHES = 8  # of an epoch
STEPS = 2 * BATCHES
SAVES = 3  # steps between two checkpoints
_process = threading.local()  # no rescue carries its attributes


class Rows:
    """The whole part of each sample is its index."""

    def __init__(self, noise="none"):
        self.noise = noise
        self.transform = SimpleNamespace(random=random.Random(1))

    def __len__(self):
        return 2 * BATCHES

    def __getitem__(self, index):
        draw = {"none": float, "own": self.transform.random.random, "global": random.random}[self.noise]
        return torch.full((4,), index + draw() / 2)


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        for index in torch.randperm(len(self.rows)).tolist():
            yield self.rows[index]


class CountingSampler:
    """It goes on where it was, and shuffles each epoch."""

    def __init__(self):
        self.taken = 0

    def seek(self, step):
        self.taken = 2 * step

    def __len__(self):
        return 2 * BATCHES

    def __iter__(self):
        epoch, start = divmod(self.taken, 2 * BATCHES)
        for index in random.Random(epoch).sample(range(2 * BATCHES), 2 * BATCHES)[start:]:
            self.taken += 1
            yield index


class ShrinkingSampler(CountingSampler):
    def __len__(self):
        return 2 * BATCHES - self.taken % (2 * BATCHES)


class OffsetSampler:
    """Only the script's checkpoint sets its offset, which one iteration uses up."""

    def __init__(self):
        self.offset = 0

    def seek(self, step):
        self.offset = 2 * (step % BATCHES)

    def __iter__(self):
        start = self.offset
        self.offset = 0
        yield from range(start, 2 * BATCHES)


class StatefulLoader:
    def __init__(self, rows):
        self.rows = rows
        self.taken = 0

    def seek(self, step):
        self.taken = step

    def __iter__(self):
        for number in range(self.taken % BATCHES, BATCHES):
            self.taken += 1
            yield torch.stack([self.rows[2 * number], self.rows[2 * number + 1]])

    def state_dict(self):
        return {"taken": self.taken}

    def load_state_dict(self, saved):
        self.taken = saved["taken"]


class Background(threading.Thread):
    def __init__(self, batches):
        super().__init__(daemon=True)
        self.queue = queue.Queue(2)
        self.stopped = threading.Event()
        self.read = lambda: (batches, [None])
        _process.threads.append(self)
        self.start()

    def run(self):
        for part in self.read():
            for batch in part:
                self.queue.put(batch)
                if self.stopped.is_set():
                    return

    def __iter__(self):
        return self

    def __next__(self):
        if (batch := self.queue.get(timeout=30)) is None:
            raise StopIteration
        return batch

    def stop(self):
        self.stopped.set()
        while self.is_alive():
            if self.queue.full():
                self.queue.get()
            self.join(0.001)


class PassingLoader(DataLoader):
    def __iter__(self):
        for batch in super().__iter__():
            yield batch.clone()


class ThreadLoader(DataLoader):
    def __iter__(self):
        yield from Background(super().__iter__())


class BackgroundLoader(DataLoader):
    def __iter__(self):
        return Background(super().__iter__())


class Wrapper:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        yield from self.loader


class Prefetcher(Wrapper):
    def __iter__(self):
        yield from Background(self.loader)


class Trainer:
    def __init__(self, loader):
        self.loader = loader
        self.iterator = None

    def batches(self):
        yield from self.loader

    def endless(self):
        while True:
            yield from self.loader

    def take(self):
        if self.iterator is None or (batch := next(self.iterator, None)) is None:
            self.iterator = iter(self.loader)
            batch = next(self.iterator)
        return batch


SAMPLERS = {"counting": CountingSampler, "shrinking": ShrinkingSampler, "offset": OffsetSampler}
SOURCES = ["shuffled", "stream", "stateful", "torchdata", *SAMPLERS]
LOOPS = ["epochs", "generator", "endless", "next", "first step"]


@dataclass(frozen=True)
class Pipeline:
    source: str = "shuffled"
    kind: type = DataLoader
    wrappers: tuple = ()
    noise: str = "none"
    loop: str = "epochs"
    resumes: bool = False  # by its own checkpoint
    kills: tuple = (5, 11)

    @classmethod
    def of(cls, seed):
        dice = random.Random(seed)
        kind = dice.choice([DataLoader, DataLoader, PassingLoader, ThreadLoader, BackgroundLoader])
        outer = [(), (), (Wrapper,), (Wrapper, Wrapper)]
        if kind in (DataLoader, PassingLoader):
            outer += [(Prefetcher,), (Prefetcher, Wrapper)]
        drawn = cls(
            source=dice.choice(SOURCES),
            kind=kind,
            wrappers=dice.choice(outer),
            noise=dice.choice(["none", "own", "global"]),
            loop=dice.choice(LOOPS),
            resumes=dice.random() < 0.6,
            kills=tuple(sorted(dice.sample(range(2, STEPS), 2))),
        )
        if not drawn.resumes or drawn.loop == "endless":  # that loop adds its checkpoint's step, which then wins
            return replace(drawn, resumes=False)
        past_checkpoints = range(SAVES - 1, STEPS, SAVES)  # so the snapshot is further
        return replace(drawn, kills=tuple(sorted(dice.sample(past_checkpoints, 2))))

    def make_loader(self, start):
        rows = Rows(self.noise)
        if self.source == "stateful":
            loader = StatefulLoader(rows)
            loader.seek(start)
        elif self.source == "torchdata":
            from torchdata.stateful_dataloader import StatefulDataLoader

            loader = StatefulDataLoader(rows, 2, shuffle=True)
        elif self.source in SAMPLERS:
            loader = self.kind(rows, 2, sampler=SAMPLERS[self.source]())
            loader.sampler.seek(start)
        else:
            loader = self.kind(Stream(rows), 2) if self.source == "stream" else self.kind(rows, 2, shuffle=True)
        for wrapper in self.wrappers:
            loader = wrapper(loader)
        return loader

    def train(self, script):
        """Run the script. `script.trained` gets each step with its rows."""
        random.seed(0)
        _process.threads = []
        start = 0
        if Path("last.pt").exists():
            weights, start = torch.load("last.pt")
            script.model.load_state_dict(weights)
        try:
            self._loop(script, Trainer(self.make_loader(start)), start)
        finally:
            for thread in _process.threads:
                thread.stop()
        Path("last.pt").unlink(missing_ok=True)

    def _loop(self, script, trainer, start):
        state = script.state
        state.step = start
        if self.loop in ("epochs", "generator"):
            for _ in rdzv.epochs(state, range(start // BATCHES, STEPS // BATCHES)):
                for _, batch in rdzv.batches(state, trainer.loader if self.loop == "epochs" else trainer.batches()):
                    self._learn(script, state.step, batch)
        elif self.loop == "endless":
            for index, batch in rdzv.batches(state, trainer.endless()):
                self._learn(script, start + index, batch)
                if start + index + 1 >= STEPS:
                    break
        else:
            batches = islice(trainer.endless(), None) if self.loop == "next" else None
            for _, step in rdzv.batches(state, range(start, STEPS)):
                if self.loop == "generator of the first step":
                    batches = batches or trainer.endless()
                self._learn(script, step, trainer.take() if batches is None else next(batches))

    def _learn(self, script, step, batch):
        script.learn(batch)
        script.trained.append((step, batch[:, 0].tolist()))
        if self.resumes and (step + 1) % SAVES == 0:
            torch.save((script.model.state_dict(), step + 1), "last.pt")
