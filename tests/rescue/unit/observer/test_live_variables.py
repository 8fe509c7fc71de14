"""A point has the variables that a later line can read, and not the activations of the last step."""

import sys
from contextlib import nullcontext, suppress

import pytest

from rdzv.compat.liveness import live_at
from rdzv.rescue.observer.variables import Variables


def points(found):
    frame = sys._getframe(1)
    found.update(live_at(frame.f_code, frame.f_lasti, False))
    yield 1


def in_a_block(batches):
    total = 0
    for batch in batches:
        with nullcontext():
            logits = abs(batch)
        total += logits


def in_a_handler(batches):
    last = 0
    for batch in batches:
        try:
            with nullcontext():
                last = abs(batch)
        except ValueError:
            return last
    return None


def suppressed(batches):
    total = last = 0
    for batch in batches:
        with suppress(ValueError):
            last = abs(batch)
        total += last


def in_a_new_closure(batches):
    total = 0
    for batch in batches:

        def forward():
            nonlocal total
            total += batch  # noqa: B023

        forward()


def in_an_older_closure(batches):
    last = 0

    def read():
        return last

    for batch in batches:
        last = read() + batch


def hidden_by_a_comprehension(batches):
    seen = []
    for batch in batches:
        rows = [abs(seen) for seen in (batch, 1)]
        seen.append(rows)


@pytest.mark.parametrize(
    ("loop", "live"),
    [
        (in_a_block, {"total"}),
        (in_a_handler, {"last"}),
        (suppressed, {"total", "last"}),
        (in_a_new_closure, {"total"}),
        (in_an_older_closure, {"read", "last"}),
        (hidden_by_a_comprehension, {"seen"}),
    ],
)
def test_the_variables_that_are_live_at_a_point(loop, live):
    loop(points(found := set()))
    assert found == live


def test_small_values_are_carried_although_no_line_seems_to_read_them():
    def train(count, name, output):
        found = Variables([sys._getframe()])
        assert (found.values["count"], found.values["name"], found.values["output"]) == (1, "a", None)
        output = [0.5]
        found.read()
        assert "output" not in found.values
        found.values |= {"count": 7, "later": 8}
        found.write()
        assert (locals()["count"], locals()["later"]) == (7, 8)
        later = 0

    train(1, "a", None)
