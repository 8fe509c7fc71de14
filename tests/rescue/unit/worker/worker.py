"""This process as a worker under --rescue. The test is its launcher."""

import os
import socket
import threading

import pytest
import torch

import rdzv
from rdzv.bare.wire import RESCUE_SOCKET, Channel
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import first_update, launcher_link
from rdzv.rescue.worker.drivers.script_checkpoint import driver


class Worker:
    def __init__(self, path, channel):
        self.path, self._channel, self.step = path, channel, 0
        self.model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
        self.optimizer = torch.optim.Adam(self.model.parameters())
        self.schedule = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)

    @property
    def folder(self):
        return Folder(self.path.parents[1] / ".out.rescue/ckpt.pt")

    def restart(self, *, loads=True):
        """Go on as the worker of the next round."""
        driver._drivers.pop().close()
        self.__init__(self.path, self._channel)
        if loads:
            saved = torch.load(self.path)
            self.model.load_state_dict(saved["model"])
            self.step = saved["step"]
        first_update.note_first_update(self.optimizer)

    def forward(self):
        self.model(torch.randn(8, 4)).square().mean().backward()

    def train(self, steps=1, **more):
        for _ in range(steps):
            self.forward()
            self.optimizer.step()
            self.schedule.step()
            self.step += 1
            rdzv.rescue_point(self.path, model=self.model, optimizer=self.optimizer, step=self.step, **more)

    def ask(self, what):
        """Return the last message after `hold` or `write`."""
        launcher_link._worker.holder.arrive()
        launcher_link._worker.holder.answer(what)
        return self.messages()[-1]

    def messages(self):
        found = []
        while frames := self._channel.receive():
            found += [(body["is"], body["number"], body["text"]) for body, _ in frames]
        return found


@pytest.fixture
def worker(tmp_path, monkeypatch):
    ours, theirs = socket.socketpair()
    monkeypatch.setenv(RESCUE_SOCKET, f"{theirs.fileno()}:{os.fstat(theirs.fileno()).st_ino}:{os.getpid()}")
    for name, value in {"RENDEZVOUSD_JOB_UID": "job", "RENDEZVOUSD_ROUND_UID": "round", "WORLD_SIZE": "1"}.items():
        monkeypatch.setenv(name, value)
    (tmp_path / "out").mkdir()
    yield Worker(tmp_path / "out/ckpt.pt", Channel(ours))
    while driver._drivers:
        driver._drivers.pop().close()
    theirs.shutdown(socket.SHUT_RD)  # the processes of a loader may still have a copy of our end
    ours.close()
    for thread in threading._enumerate():
        if thread.name == "rdzv-rescue":
            thread.join()
    launcher_link._worker.link and launcher_link._worker.link.close()
    theirs.close()
