"""What becomes of a step that an exception has ended."""

import pytest

from rdzv.inprocess.commit import Commit, Outcome


def begun(commit, optimizers, stepping):
    commit.begin_step(optimizers)
    for name in stepping:
        commit.begin_change()
        commit.end_change(name)


@pytest.mark.parametrize(
    ("optimizers", "finished", "broken", "outcome"),
    [
        ("a", [], "", Outcome.REPEATED),
        ("a", [], "a", Outcome.COUNTS),
        ("a", ["a", ""], "a", Outcome.COUNTS),  # a GradScaler has skipped a step
        ("a", ["aa"], "a", Outcome.TORN),
        ("dg", [], "dg", Outcome.COUNTS),
        ("dg", ["dg"], "d", Outcome.TORN),
        ("dg", ["d", "d"], "d", Outcome.TORN),  # this may be the first step of g
        ("dg", ["dg", "d"], "d", Outcome.TORN),
        ("dg", ["d", "g"], "d", Outcome.COUNTS),
        ("dg", ["dg"], "g", Outcome.TORN),
    ],
)
def test_a_step_counts_only_if_no_other_optimizer_can_follow(optimizers, finished, broken, outcome):
    commit = Commit()
    for stepping in finished:
        begun(commit, optimizers, stepping)
        commit.finish_step()
    begun(commit, optimizers, broken)
    assert (commit.break_step(), commit.is_whole) == (outcome, outcome is not Outcome.TORN)


def test_an_optimizer_that_was_interrupted_tears_the_state():
    commit = Commit()
    begun(commit, "a", "")
    commit.begin_change()
    assert commit.break_step() is Outcome.TORN
