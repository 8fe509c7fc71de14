"""No decision, exit code or event depends on the wording of our own sentences."""

import ast
import os
import subprocess
import sys

import pytest

from tests.sim.world.scrambled import Scrambler
from tests.support.paths import ROOT

FIRSTS = (7, 1_000_100, 2_000_100, 3_000_100, 4_000_100, 5_000_100, 733_000_000, 733_001_400)  # of all kinds of jobs


def decisions(wording, seeds):
    command = [sys.executable, "-m", "tests.sim.world.scrambled", wording, *map(str, seeds)]
    env = {**os.environ, "PYTHONHASHSEED": "1"}  # the order of the nodes decides which one an explanation names
    return subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=True)


@pytest.mark.parametrize("count", [2, pytest.param(25, marks=pytest.mark.slow)])
def test_the_simulation_decides_the_same_with_scrambled_sentences(count):
    seeds = [first + number for first in FIRSTS for number in range(count)]
    plain, scrambled = (decisions(wording, seeds) for wording in ("plain", "scrambled"))
    assert ("waiting for" in plain.stderr, "waiting for" in scrambled.stderr) == (True, False)
    assert all(word in plain.stdout for word in ("Exit", "ROUND_BROKE", "JOB_ENDED"))
    assert scrambled.stdout.splitlines() == plain.stdout.splitlines()


def test_code_that_reads_its_own_sentence_fails_when_scrambled():
    source = "f'step {7} has failed'.endswith(' has failed')"
    tree = Scrambler("module").visit(ast.parse(source, mode="eval"))
    assert (eval(source), eval(compile(tree, "module", "eval"))) == (True, False)
