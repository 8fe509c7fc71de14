"""A loop in a class, with the habits of larger scripts. Its arguments are words, as for resuming.py."""

import os
import random
import sys
from copy import deepcopy
from itertools import chain, islice

import torch
from torch import nn
from torch.utils.data import DataLoader

BATCHES, EPOCHS, PATH = 8, 4, "out/checkpoint.pt"


class Loop:
    def __init__(self, words):
        torch.manual_seed(0)
        self.words, self.step, self.seen = words, 0, 0
        self.model = nn.Sequential(nn.Linear(3, 8), nn.Dropout(0.5 * ("dropout" in words)), nn.Linear(8, 1))
        self.average, self.generator = deepcopy(self.model).requires_grad_(False), nn.Linear(2, 3)
        self.optimizer, self.second = (torch.optim.Adam(it.parameters()) for it in (self.model, self.generator))
        self.rows, self.parts = torch.randn(4 * BATCHES, 3), ("model", "average", "generator", "optimizer", "second")
        if "unseeded" in words:
            self.rows = self.rows[random.sample(range(len(self.rows)), len(self.rows))]
        self.batches = self.resume() if os.path.exists(PATH) else 0
        start = self.step
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda at: 0.9 ** (start + at))

    def resume(self):
        saved = torch.load(PATH)
        for name in (it for it in self.parts if f"no-{it}" not in self.words):
            getattr(self, name).load_state_dict(saved[name])
        if "random" not in self.words:
            torch.set_rng_state(saved["random"])
        self.step = saved["step"]
        return saved["batches"]

    def save(self):
        os.makedirs("out", exist_ok=True)
        parts = {name: getattr(self, name).state_dict() for name in self.parts}
        torch.save({"step": self.step, "batches": self.batches, "random": torch.get_rng_state(), **parts}, PATH)
        if "evaluates" in self.words:
            with torch.set_grad_enabled("with-gradients" in self.words):
                for batch in DataLoader(self.rows, 16, generator=torch.Generator()):
                    self.model(batch)

    def learn(self, batch):
        self.batches, self.seen = self.batches + 1, self.seen + 1
        loss = self.model(batch * self.seen if "curriculum" in self.words else batch).square().mean()
        if "gan" in self.words:
            with torch.no_grad():
                fake = self.generator(torch.randn(4, 2))
            loss = loss + self.model(fake).mean()
        loss.backward()
        if "accumulates" not in self.words or self.batches % 2 == 0:
            self.update()

    def update(self):
        self.optimizer.step()
        if "gan" in self.words:
            self.second.zero_grad()
            self.model(self.generator(torch.randn(4, 2))).mean().backward()
            self.second.step()
        self.optimizer.zero_grad()
        self.scheduler.step()
        self.step += 1
        for average, weight in zip(self.average.parameters(), self.model.parameters(), strict=True):
            average.lerp_(weight.detach(), 0.1)

    def epoch_of(self, skipped):
        is_shuffled = "shuffle" in self.words
        loader = DataLoader(self.rows, 4, is_shuffled, generator=None if is_shuffled else torch.Generator())
        batches = islice(loader, skipped, None)
        last = next(batches) if "prefetches" in self.words else None
        for batch in chain(batches, [None] * (last is not None)):
            yield batch if last is None else last
            last = None if last is None else batch

    def run(self):
        every = next((int(it) for it in self.words if it.isdigit()), 12)
        first = max(0, self.batches // BATCHES - ("last-epoch-again" in self.words))
        for epoch in range(first, EPOCHS):  # noqa: B007  the rehearsal reads both
            for at, batch in enumerate(self.epoch_of(self.batches % BATCHES)):  # noqa: B007
                self.learn(batch)
                if self.batches % every == 0:
                    self.save()


def train(words):
    Loop(words).run()


if __name__ == "__main__":
    train(sys.argv[1:])
