"""Drawn jobs do the same under torchrun and under rdzvrun. `python -m tests.node.differential` runs more of them."""

from collections import Counter

import pytest

from tests.node.differential import cases, intended, search
from tests.node.differential.running import Observation
from tests.node.differential.search import compare

# The first seed of each layout, and some more of one node.
FIRST = {cases.draw(seed).layout: seed for seed in reversed(range(200))}
SEEDS = sorted({*FIRST.values(), *range(16)})


@pytest.mark.parametrize("seed", SEEDS)
def test_a_drawn_job_does_the_same_under_both_launchers(seed, tmp_path):
    assert compare(seed, tmp_path) == []


@pytest.mark.parametrize(("odd", "differs"), [("torchrun-0", False), ("rdzvrun", True)])
def test_only_torchrun_may_fail_by_chance(odd, differs, tmp_path, monkeypatch):
    def observe(_case, _launcher, top):
        return Observation(("fails" if top.name == odd else "succeeds",), {}, b"", Counter(), ())

    monkeypatch.setattr(search, "observe", observe)
    assert bool(compare(0, tmp_path)) is differs


def test_the_seeds_have_each_layout():
    assert FIRST.keys() == {*cases.ONE_NODE, *cases.DEAR}


def test_the_manual_has_the_intended_differences():
    page = intended.PAGE.read_text()
    assert intended.HEADER in page
    assert intended.with_table(page) == page, "run `make docs`"
