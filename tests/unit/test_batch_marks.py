"""The next round reads the same batches, or a line says how they differ."""

import random

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from rdzv.rescue.data import batch_marks
from rdzv.rescue.data.draws import Draws
from rdzv.rescue.folder import Folder
from rdzv.state import generators


class Stream(IterableDataset):
    def __init__(self, draw):
        self._draw = draw

    def __iter__(self):
        buffer = list(range(8))
        for sample in range(8, 200):
            buffer.append(sample)
            yield buffer.pop(self._draw(9))


def mark(loader, change=0, *, has_processes=False):
    marks = batch_marks.BatchMarks()
    marks.watch_draws()
    batch = next(iter(loader))
    loader.num_workers = int(has_processes)
    marks.note({"inputs": batch + change, "name": "text"}, [loader])
    batch.zero_()  # the script may do that
    return marks.take()


def loader(order=(0, 1, 2, 3), **more):
    return DataLoader(torch.arange(4.0), 2, sampler=list(order), **more)


@pytest.mark.parametrize(
    ("again", "text"),
    [
        (lambda: mark(loader()), None),
        (lambda: mark(loader(collate_fn=lambda _: torch.rand(2))), None),
        (lambda: mark(loader([2, 3])), "has other samples"),
        (lambda: mark(loader(), 0.1, has_processes=True), "loader processes draw random numbers. The result is not"),
        (lambda: mark(loader(), 0.1), "The data has changed"),
        (lambda: mark(DataLoader(Stream(lambda _: 4), 2)), "may lose or repeat samples"),
    ],
)
def test_a_line_tells_other_samples_from_other_random_numbers(again, text):
    first = mark(loader())
    line = batch_marks.difference(7, [first, first], [first, again()])
    assert line == "" if text is None else line.startswith("step 7 on rank 1 ") and text in line


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested")
def test_a_nested_tensor_is_left_out():
    marks = batch_marks.BatchMarks()
    marks.note(torch.nested.nested_tensor([torch.ones(2), torch.ones(3)]), [])
    assert marks.take() == batch_marks.BatchMarks().take()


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
    assert any(tmp_path.iterdir()) is has_file
