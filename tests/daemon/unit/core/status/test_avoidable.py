"""A job names costly checkpoints and cold compiles, and never advises to risk over an hour (Avoidable costs)."""

from collections import defaultdict
from functools import reduce

import pytest

from rdzv.page import tally as sums
from rdzv.page.layout import Word
from rendezvousd.common.model import Tally
from rendezvousd.core.status.avoidable import ASYNCHRONOUS, SHARED_CACHE, Costs, advice

pytestmark = pytest.mark.smoke

TOTAL_S = 36_000


def advice_for(*rounds):
    return advice(reduce(Costs.after, rounds, Costs()), TOTAL_S)


def compiled(*of_nodes):
    return reduce(Tally.merge, (Tally(compiled_s=seconds, least_compiled_s=seconds) for seconds in of_nodes))


@pytest.mark.parametrize(
    ("count", "is_shared", "fix"),
    [(60, True, "an hour is enough: every 600 steps"), (60, False, ASYNCHRONOUS), (10, True, ASYNCHRONOUS)],
)
def test_rarer_checkpoints_need_shared_snapshots(count, is_shared, fix):
    tally = Tally(worked_s=TOTAL_S, advanced=6000, checkpoints_s=1800, checkpoints=count, shares_snapshots=is_shared)
    (line,) = advice_for(tally)
    assert line.startswith("Checkpoints have held the training up for 30 min (5.0 %). ")
    assert line.endswith(f"{fix}.")


def test_a_small_cost_and_the_first_compile_are_not_named():
    assert advice_for(Tally(checkpoints_s=179), compiled(900, 900), compiled(20, 25)) == []


def test_only_the_time_beyond_a_warm_compile_counts():
    (line,) = advice_for(compiled(900, 900), compiled(920, 920), compiled(20, 0, 920))
    assert line.endswith(f"for 30 min (5.0 %). {SHARED_CACHE}.")


def test_a_worker_times_only_its_checkpoints():
    words = defaultdict(int)
    sums.add_step(words, 1, 1)
    for second, phase in ((1, "evaluation"), (5, "checkpoint"), (8, None), (9, "checkpoint"), (9, None)):
        sums.turn_to(words, phase, second * 10**9)
    assert (words[Word.IN_CHECKPOINTS], words[Word.CHECKPOINTS], words[Word.IN_PHASES]) == (3e9, 1, 7e9)
