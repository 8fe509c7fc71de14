"""A point has the variables that a later line can read, and not the activations of the last step."""

import sys
from contextlib import nullcontext, suppress

import pytest

from rdzv.loops.variables import live_at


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


@pytest.mark.parametrize(
    ("loop", "live"),
    [
        (in_a_block, {"total"}),
        (in_a_handler, {"last"}),
        (suppressed, {"total", "last"}),
        (in_a_new_closure, {"total"}),
        (in_an_older_closure, {"read", "last"}),
    ],
)
def test_the_variables_that_are_live_at_a_point(loop, live):
    loop(points(found := set()))
    assert found == live
