"""The next round reads the same samples from a stream that draws random numbers."""

import random

import pytest
import torch
from torch.utils.data import IterableDataset

from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker.data.draws import Draws
from rdzv.rescue.worker.files.attachments import Attachment
from rdzv.state import generators


class Stream(IterableDataset):
    def __init__(self, draw):
        self._draw = draw

    def __iter__(self):
        buffer = list(range(8))
        for sample in range(8, 200):
            buffer.append(sample)
            yield buffer.pop(self._draw(9))


@pytest.mark.parametrize(
    ("draw", "has_file"),
    [(random.randrange, False), (lambda it: int(torch.randint(it, ())), True)],
    ids=["own", "shared"],
)
def test_a_stream_that_is_read_again_has_the_same_samples(tmp_path, draw, has_file):
    """The training draws from torch's generator between two batches. The second round fails too."""
    random.seed(0)
    at_begin = generators.read()

    def train(steps, replayed=0, at_update=None):
        draws, batches, found = Draws(Folder(tmp_path / "training")), iter(Stream(draw)), []
        generators.put(at_begin)
        draws.begin_epoch(3, is_replayed=bool(replayed))
        for step in range(1, steps + 1):
            draws.before_batch(is_replayed=step <= replayed)
            found += [next(batches) for _ in range(4)]
            draws.after_batch(is_replayed=step <= replayed)
            generators.put(at_update) if step == replayed else torch.rand(3 * (step > replayed))
        return found, generators.read()

    wanted = train(30)[0]
    at_update = train(20, 10, train(10)[1])[1]
    assert train(30, 20, at_update)[0] == wanted
    assert Attachment(Folder(tmp_path / "training"), "", 3).is_own is has_file
