"""Drawn jobs do the same under torchrun and under rdzvrun. `python -m tests.node.differential` runs more of them."""

import pytest

from tests.node.differential import cases, intended
from tests.node.differential.search import compare

# The first seed of each layout, and some more of one node.
FIRST = {cases.draw(seed).layout: seed for seed in reversed(range(200))}
SEEDS = sorted({*FIRST.values(), *range(16)})


@pytest.mark.parametrize("seed", SEEDS)
def test_a_drawn_job_does_the_same_under_both_launchers(seed, tmp_path):
    assert compare(seed, tmp_path) == []


def test_the_seeds_have_each_layout():
    assert FIRST.keys() == {*cases.ONE_NODE, *cases.DEAR}


def test_the_manual_has_the_intended_differences():
    page = intended.PAGE.read_text()
    assert intended.HEADER in page
    assert intended.with_table(page) == page, "run `make docs`"
