"""What becomes of a step that an exception has ended, and how long a step waits for other ranks."""

import pytest

from rdzv.inprocess.meeting import MeetingResult, RankPosition, StepPhase, meet
from rdzv.state.guard import Outcome, StepGuard


def begun(commit, optimizers, stepping):
    commit.begin_step(optimizers)
    for name in stepping:
        commit.begin_update()
        commit.end_update(name)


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
    commit = StepGuard()
    for stepping in finished:
        begun(commit, optimizers, stepping)
        commit.finish_step()
    begun(commit, optimizers, broken)
    assert (commit.break_step(), commit.is_whole) == (outcome, outcome is not Outcome.TORN)


def test_an_optimizer_that_was_interrupted_tears_the_state():
    commit = StepGuard()
    begun(commit, "a", "")
    commit.begin_update()
    assert commit.break_step() is Outcome.TORN


@pytest.mark.parametrize(
    ("one", "other", "verdict"),
    [
        (RankPosition(StepPhase.COMMIT, 3, 999), RankPosition(StepPhase.COMMIT, 3), MeetingResult.MET),
        (RankPosition(StepPhase.COMMIT, 3), RankPosition(StepPhase.COMMIT, 4), MeetingResult.APART),
        (RankPosition(StepPhase.COMMIT, 3), RankPosition(StepPhase.BEGIN, 3), MeetingResult.APART),
        (RankPosition(StepPhase.BEGIN, 3), RankPosition(StepPhase.END, 3), MeetingResult.APART),
        (RankPosition(StepPhase.END, 3), RankPosition(StepPhase.ELSEWHERE, 3), MeetingResult.APART),
        (RankPosition(StepPhase.ELSEWHERE, 3), RankPosition(StepPhase.ELSEWHERE, 9), MeetingResult.AGAIN),
        (
            RankPosition(StepPhase.BASE, 3, 999),
            RankPosition(StepPhase.ELSEWHERE, 0),
            MeetingResult.AGAIN,
        ),  # it receives a large state
        (RankPosition(StepPhase.BEGIN, 3), RankPosition(StepPhase.ELSEWHERE, 3), MeetingResult.AGAIN),
        (RankPosition(StepPhase.BEGIN, 3, 999), RankPosition(StepPhase.ELSEWHERE, 3), MeetingResult.WAIVED),
        (
            RankPosition(StepPhase.COMMIT, 3, 1, False, {7: 1}),
            RankPosition(StepPhase.ELSEWHERE, 2, 0, False, {7: 2}),
            MeetingResult.APART,
        ),
        (
            RankPosition(StepPhase.COMMIT, 3, 1, False, {7: 1}),
            RankPosition(StepPhase.ELSEWHERE, 2, 0, False, {7: 1, 8: 2}),
            MeetingResult.AGAIN,
        ),
        (
            RankPosition(StepPhase.COMMIT, 3, 1, False, {7: 2}),
            RankPosition(StepPhase.ELSEWHERE, 2, 0, False, {7: 1}),
            MeetingResult.AGAIN,
        ),
        (RankPosition(StepPhase.COMMIT, 3, 11, True), RankPosition(StepPhase.ELSEWHERE, 2), MeetingResult.APART),
        (
            RankPosition(StepPhase.COMMIT, 3, 11, True),
            RankPosition(StepPhase.ELSEWHERE, 2, 0, True),
            MeetingResult.AGAIN,
        ),
        (
            RankPosition(StepPhase.COMMIT, 3, 121, True),
            RankPosition(StepPhase.ELSEWHERE, 2, 0, True),
            MeetingResult.APART,
        ),
        (
            RankPosition(StepPhase.COMMIT, 3, 1, True, {7: 1}),
            RankPosition(StepPhase.ELSEWHERE, 2, 0, True, {7: 2}),
            MeetingResult.AGAIN,
        ),
        (
            RankPosition(StepPhase.COMMIT, 3, 11, True, {7: 1}),
            RankPosition(StepPhase.ELSEWHERE, 2, 0, True, {7: 2}),
            MeetingResult.APART,
        ),
    ],
)
def test_ranks_wait_for_each_other_only_while_they_may_make_the_same_step(one, other, verdict):
    assert meet([one, other]) is meet([other, one]) is verdict
