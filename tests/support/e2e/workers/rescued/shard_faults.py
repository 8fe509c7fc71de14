"""Faults that hit the copy of a shard, its write, and the resuming."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from unittest.mock import patch

from rdzv.rescue.worker.stores.slots import copier, filing, image, pace

pace.FREE_S = 60.0  # each step is copied, also on a busy machine
pace.rest_s = lambda *_, **__: 0


def faults_in_shards(case) -> ExitStack:
    """Each one comes when half of the work is done."""
    copy = copier.Copier.copy
    copy_all = copier.torch_private.copy_all
    write = filing.write
    fill = image.fill
    copied = [0]

    def copy_at_step(self, mark, small, slot, label):
        copied[0] = label.name.step
        return copy(self, mark, small, slot, label)

    def copy_in_halves(targets, sources):
        copy_all(targets[:1], sources[:1])
        time.sleep(0.002)  # so that other faults hit it too
        case.at("copy", copied[0])
        copy_all(targets, sources)

    def write_and_fail(door, files, slot, shard):
        with ThreadPoolExecutor(1) as thread:
            writing = thread.submit(write, door, files, slot, shard)
            while not writing.done() and not files.of(shard).parent.exists():
                time.sleep(0.0005)
            case.at("write", shard.name.step)
            return writing.result()

    def fill_and_fail(targets, images):
        fill(targets, images)
        case.at("resume", 10**3)

    stack = ExitStack()
    stack.enter_context(patch.object(copier.Copier, "copy", copy_at_step))
    stack.enter_context(patch.object(copier.torch_private, "copy_all", copy_in_halves))
    stack.enter_context(patch.object(filing, "write", write_and_fail))
    stack.enter_context(patch.object(image, "fill", fill_and_fail))
    return stack
