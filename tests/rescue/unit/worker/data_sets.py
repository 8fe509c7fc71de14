"""Data sets that keep something from one sample to the next."""

import functools
import gc
import io
import itertools
import multiprocessing
import os
import random
import sqlite3
import time
from collections import deque
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, IterableDataset, Subset, get_worker_info
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter

ROWS = 14
LARGE = 1 << 20  # elements


class Rows:
    def __init__(self):
        self.made, self.kept = None, {}

    def __len__(self):
        return ROWS

    def __getitem__(self, index):
        return torch.arange(4.0).add(index).sin() + self.more(index)


class Mixup(Rows):
    def __init__(self):
        self.buffer = deque([torch.zeros(4)], maxlen=3)

    def more(self, _):
        self.buffer.append(torch.rand(4))
        return self.buffer[torch.randint(len(self.buffer), ())]


class Schedule(Rows):
    def __init__(self):
        self.scale, self.odd, self.seconds, self.seen = 1.0, 0, 0.0, np.zeros(ROWS)

    def more(self, index):
        self.scale, self.odd, self.seconds = 0.9 * self.scale, self.odd + index % 2, self.seconds + time.monotonic()
        self.seen[index] += 1
        return self.scale + self.odd / 10 + self.seen[index]


class Visits(Rows):
    """In its first epoch, this looks like a cache."""

    def more(self, index):
        self.kept[index] = self.kept.get(index, 0) + 1
        return self.kept[index]


class Frozen(Rows):
    def __getitem__(self, index):
        if index not in self.kept:
            self.kept[index] = torch.rand(4)
        return self.kept[index]


class Cache(Rows):
    """Its samples are too large to be carried."""

    def __getitem__(self, index):
        if index not in self.kept:
            self.kept[index] = {"x": torch.arange(4.0).add(index).sin(), "source": torch.zeros(LARGE)}
        return self.kept[index]


class Opened(Rows):
    def more(self, index):
        if self.made is None:
            self.made, self.is_open = sqlite3.connect(":memory:"), True
        return self.made.execute("select ? / 7.0", [index]).fetchone()[0]


class Seeding(Rows):
    def more(self, _):
        if self.made is None:
            self.made, self.noise = sqlite3.connect(":memory:"), np.random.default_rng(0)
        return self.noise.random()


class Parts(ConcatDataset):
    """Most of its parts open their file after the first batch."""

    def __init__(self):
        super().__init__(Subset(Opened(), [2 * it, 2 * it + 1]) for it in range(ROWS // 2))


class Pairs(Cache):
    def __getitem__(self, index):
        return {"x": torch.ones(4) * index, "source": self.kept.setdefault(index, torch.zeros(LARGE))}


class Images(Rows):
    def __init__(self):
        images = pytest.importorskip("PIL.Image")
        images.effect_mandelbrot((200, 200), (-1, -1, 1, 1), 9).save(file := io.BytesIO(), "png")
        self.images = [images.open(io.BytesIO(file.getvalue())) for _ in range(ROWS)]

    def more(self, index):
        return self.images[index].getpixel((index, index)) / 100


class Tokenizing(Rows):
    """As CLIP's tokenizer. Its pattern has attributes that are new objects at each read."""

    def __init__(self):
        import regex

        self.pattern, self.kept = regex.compile(r"\w+"), {}

    def more(self, index):
        [word] = self.pattern.findall(f"{index:x}" * LARGE)
        return len(self.kept.setdefault(word, f"{word[:9]} {word[9:]}</w>")) / LARGE + torch.rand(4)


class Prompts(Rows):
    """It remembers a random choice, which looks like the cache of a tokenizer."""

    def more(self, index):
        return len(self.kept.setdefault(str(index), f"{index} " + "!" * int(torch.randint(9, ()))))


def transformed():
    datasets = pytest.importorskip("datasets")

    rows, noise = datasets.Dataset.from_dict({"x": torch.rand(ROWS, 4).tolist()}), np.random.default_rng(0)
    return rows.with_transform(lambda batch: {"x": [torch.tensor(it) + noise.random() for it in batch["x"]]})


class Shards(Rows):
    def more(self, index):
        if index not in self.kept:
            self.kept[index] = sqlite3.connect(":memory:") if index % 2 else Path(__file__).open("rb")  # noqa: SIM115
        return 0


class Memoized(Rows):
    @functools.cache  # noqa: B019
    def large(self, index):
        return torch.full((LARGE,), index / 10)

    def more(self, index):
        return self.large(index)[:4] + torch.rand(4)


class Declared(Rows):
    calls = 0

    def more(self, index):
        self.kept[index], self.calls = torch.zeros(LARGE), self.calls + 1
        STORE.cache = torch.zeros(LARGE)
        return self.calls / 10

    def state_dict(self):
        return {"calls": self.calls}

    def load_state_dict(self, saved):
        self.calls = saved["calls"]


class Lazy(Rows):
    def start(self, _):
        self.own = random.Random(get_worker_info().seed)

    def more(self, _):
        self.made = self.made or np.random.default_rng(self.own.getrandbits(32))
        return self.made.random() + self.own.random()


class Reseeded(Lazy):
    def more(self, _):
        if self.made != os.getpid():
            self.made = os.getpid()
            self.own.seed(get_worker_info().seed + 1)
        return self.own.random()


class Descriptor(Rows):
    def more(self, index):
        self.made = self.made or os.open(__file__, os.O_RDONLY)
        return os.pread(self.made, 1, index)[0] / 100


class Reader(Rows):
    def more(self, _):
        self.made = self.made or Path(__file__).open("rb")  # noqa: SIM115
        return self.made.read(1)[0] / 100


class Counted(Rows):
    calls = 0

    def more(self, _):
        Counted.calls += 1
        return Counted.calls / 10


class Jitter:
    noise = cache = None


JITTER, STORE = Jitter(), Jitter()


def jitter():
    return JITTER.noise.random()


class Global(Rows):
    def __init__(self):
        JITTER.noise = random.Random(0)

    def more(self, _):
        return jitter()


class Guarded(Rows):
    """As the collator of Transformers for masked language models."""

    def more(self, _):
        if getattr(self, "pid", None) != os.getpid():
            self.pid, self.made = os.getpid(), random.Random(3)
        return self.made.random()


class Chats(Rows):
    def __init__(self):
        self.rows = [{"turns": [{"text": str(at)} for at in range(50)]} for _ in range(400)]

    def more(self, index):
        return len(self.rows[index]["turns"]) / 50 + random.random()


class Labelled(Rows):
    def __init__(self):
        self.labels = np.zeros(100_000)

    def more(self, index):
        return float(self.labels[index])


class Mosaic(Rows):
    def more(self, index):
        self.kept[index] = torch.rand(LARGE)
        return random.choice(list(self.kept.values()))[:4]


class Switching(Rows):
    def more(self, index):
        self.made, self.shard = sqlite3.connect(":memory:"), index
        return 0


class Advancing(Rows):
    def __init__(self):
        self.numbers = itertools.count()

    def more(self, _):
        return next(self.numbers) / 10


class Spoiled(Rows):
    """It changes a sample of its cache on each later visit."""

    def __getitem__(self, index):
        return self.kept.setdefault(index, torch.ones(4)).mul_(0.5)


class Shared(Rows):
    def __init__(self):
        self.calls = multiprocessing.Value("i", 0)

    def more(self, _):
        with self.calls.get_lock():
            self.calls.value += 1
        return 0


class SharedCounts(Rows):
    def __init__(self):
        self.calls = torch.zeros(LARGE).share_memory_()

    def more(self, index):
        self.calls[7 + 999 * index] += 1
        return 0


class Curriculum(Rows):
    """The training sets its numbers."""

    epoch = level = 0

    def more(self, _):
        return self.epoch + self.level


class Level(Rows):
    def __init__(self):
        self.level = multiprocessing.Value("d", 0.0)

    def more(self, _):
        return self.level.value


class Passes(IterableDataset):
    def __init__(self):
        self.passes, self.buffer = 0, []

    def __iter__(self):
        for _ in range(7):  # the last sample is in no batch
            self.buffer.append(torch.rand(LARGE // 100))
            yield self.buffer[-1][:4] + self.passes
        self.passes, self.buffer = self.passes + 1, []


class Eager(IterableDataset):
    passes = 0

    def __iter__(self):
        self.passes += 1
        return iter([torch.rand(4) + self.passes for _ in range(7)])


def end_loader_processes():
    """They hold the launcher's socket, whose end a test waits for."""
    for it in gc.get_objects():
        if type(it) is _MultiProcessingDataLoaderIter:
            it._shutdown_workers()


def stacked(samples):
    return torch.stack([it["x"] if isinstance(it, dict) else it for it in samples])


def named(*kinds):
    return {it.__name__.lower(): it for it in kinds}


CARRIED = named(
    Mixup,
    Schedule,
    Visits,
    Frozen,
    Cache,
    Opened,
    Shards,
    Memoized,
    Declared,
    Seeding,
    Parts,
    Pairs,
    Images,
    Prompts,
    Tokenizing,
    Global,
    Guarded,
    Chats,
    transformed,
)
OF_PROCESSES = named(Lazy, Reseeded, Descriptor, Reader, Counted)
STREAMS = named(Passes, Eager)
CACHES = ("cache", "pairs", "tokenizing")  # too large to be carried, and without an effect
LEFT_OUT = {
    "mosaic": "`dataset.kept`",
    "switching": "`dataset.made`",
    "advancing": "`dataset.numbers`",
}
KINDS = (
    CARRIED
    | OF_PROCESSES
    | STREAMS
    | named(Mosaic, Switching, Advancing, Spoiled, Shared, SharedCounts, Curriculum, Level, Labelled)
)
