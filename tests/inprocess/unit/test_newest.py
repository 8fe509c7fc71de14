"""Which worker gives its state to the others."""

from rdzv.inprocess.newest import newest


def test_a_new_worker_with_a_later_checkpoint_goes_before_the_survivors():
    assert newest([(5, True), (9, False), (5, True)]) == 1


def test_of_survivors_that_are_a_step_apart_the_further_one_gives_its_state():
    assert newest([(5, True), (6, True), (-1, True)]) == 1


def test_at_the_same_step_the_first_survivor_gives_its_state():
    assert newest([(5, False), (5, True), (5, True)]) == 1
