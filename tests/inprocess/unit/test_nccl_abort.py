"""The thread that trains and the thread of the link abort NCCL's communicators at the same time."""

import threading
import time

import torch

from rdzv.compat import torch_private
from rdzv.inprocess import group


def test_an_abort_that_another_thread_is_starting_is_waited_for(monkeypatch):
    aborted, starting, start = [], threading.Event(), threading.Thread.start

    def start_late(thread):
        starting.set()
        time.sleep(0.1)  # as on a busy host
        start(thread)

    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch_private, "all_groups", lambda: ["default"])
    monkeypatch.setattr(torch_private, "abort_nccl", aborted.append)
    monkeypatch.setattr(torch_private, "abort_all_groups", lambda: None)
    monkeypatch.setattr(threading.Thread, "start", start_late)
    groups = group.Groups()
    link = threading.Thread(target=groups._abort_nccl)
    start(link)
    starting.wait()
    groups._abort()
    link.join()
    assert aborted == ["default"]
