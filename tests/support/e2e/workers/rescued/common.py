"""The model, the data and the faults that all these trainings have."""

import hashlib
import json
import os
import random
import signal
import threading
import time
from pathlib import Path

import numpy as np
import torch
from torch import nn

from rdzv.rescue.worker.files import reading

SAVE = torch.save
WIDTH = 12
BEGAN_AT = time.monotonic()


class Case:
    """One plan, with its folder."""

    def __init__(self, folder: Path, plan: dict):
        self.folder, self.plan, self.output, self.result = folder, plan, folder / "output", folder / "result.json"
        self.call = 0
        self.stretch = plan.get("stretch", 1)  # of the steps between two evaluations or checkpoints
        folder.mkdir(exist_ok=True)
        random.seed(plan["seed"] + rank())
        np.random.seed(plan["seed"] + rank())
        torch.manual_seed(plan["seed"])
        torch.save = self._save
        reading.READING_NODES = 0 if plan["seed"] % 2 else 4  # as in a large job

    def __getitem__(self, name):
        return self.plan.get(name)

    def note(self, **event):
        event |= {"call": self.call, "round": int(os.environ["RENDEZVOUSD_ROUND"]), "rank": rank()}
        with (self.folder / "events").open("a") as file:
            file.write(json.dumps(event) + "\n")

    def at(self, place: str, step: int):
        """Cause the next fault if it is due: at this place, and at its step or later. A round has one."""
        if place == "end":
            self.note(step=step)
        if place == "after":
            self.guard()
        this_round, last = int(os.environ["RENDEZVOUSD_ROUND"]), (0, -1)
        for number, fault in enumerate(self["faults"] or ()):
            marker = self.folder / f"fault-{number}"
            if marker.exists():
                in_round, *position = map(int, (marker.read_text() or str(this_round)).split())
                if in_round == this_round:
                    return
                last = max(last, (position[0], position[1] + 1))
                continue
            is_due = (self.call, step) >= (fault["call"], fault["step"]) and place == fault["place"]
            # Only the second one may hit a replayed step, because two failures without a new step drop the rescue.
            if is_due and rank() == fault["rank"] and (number == 1 or (self.call, step) > last):
                marker.write_text(f"{this_round} {self.call} {step}")
                self.note(fault=fault["kind"], place=place, at=step)
                self._cause(fault)
            return

    def guard(self):
        """As scripts do that refuse a folder with other files than their own."""
        found = [name for _, folders, files in os.walk(self.output) for name in folders + files]
        if strange := [it for it in found if "rescue" in it or ("rdzv" in it and not self["callback"])]:
            raise SystemExit(f"will not use {self.output}, which has {strange}")

    def _cause(self, fault):
        if fault["kind"] == "kill" and int(os.environ["RENDEZVOUSD_ROUND"]) % 2:
            time.sleep(max(0, BEGAN_AT + 1 - time.monotonic()))  # a launcher pauses after several quicker failures
        if fault.get("kills_writer"):
            (self.folder / "kill-writer").touch()
        if fault["kind"] == "nan":
            backward = torch.autograd.backward
            torch.autograd.backward = lambda loss, *more, **named: backward(loss * torch.nan, *more, **named)
            return
        if fault["kind"] == "raise":
            raise ValueError("a bad batch")
        if fault["kind"] in ("kill", "stop"):
            os.kill(os.getpid(), signal.SIGKILL if fault["kind"] == "kill" else signal.SIGSTOP)
        order = self.folder.parent / f"order-{fault['kind']}-{os.environ['HARNESS_NODE']}"
        order.touch()
        while order.exists() or fault["kind"] != "drain":  # the test does it to this node
            time.sleep(0.01)
        time.sleep(0.3)

    def _save(self, value, path, *more, **named):
        if threading.current_thread().name == "rdzv-rescue" and (marker := self.folder / "kill-writer").exists():
            marker.unlink()
            Path(path).write_bytes(b"half")
            self.note(fault="writer")
            os.kill(os.getpid(), signal.SIGKILL)
        SAVE(value, path, *more, **named)


def rank() -> int:
    return int(os.environ["RANK"])


def digest(tensors: dict) -> dict:
    return {
        name: hashlib.sha256(it.detach().reshape(-1).view(torch.uint8).numpy().tobytes()).hexdigest()[:10]
        for name, it in tensors.items()
    }


def network(case: Case) -> nn.Sequential:
    """Its gradients are ready in another order than DDP first assumes, which changes the rounding of their sums."""
    norm = nn.BatchNorm1d if case["batch_norm"] else nn.LayerNorm
    layers = [nn.Linear(WIDTH, 150), norm(150), nn.GELU(), nn.Dropout(0.2), nn.Linear(150, 130), nn.Tanh()]
    return nn.Sequential(*layers, nn.Linear(130, 1))


class Samples(torch.utils.data.Dataset):
    """`noisy`: reading draws numbers from all default generators, as augmentations do."""

    def __init__(self, count: int, seed: int, *, noisy: bool = False):
        self.inputs = torch.randn(count, WIDTH, generator=torch.Generator().manual_seed(seed))
        self.noisy = noisy

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        inputs = self.inputs[index]
        noise = torch.randn(WIDTH) + random.random() + np.random.rand() if self.noisy else 0
        return {"inputs": inputs + 0.1 * noise, "labels": inputs.sin().sum(0, keepdim=True)}
