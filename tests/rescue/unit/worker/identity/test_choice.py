"""Which checkpoint a trainer resumes from under --rescue."""

from dataclasses import replace

import pytest

from rdzv.rescue.storage.core.requests import Asked, Saved, choose, not_finite, unused

RESCUE = Saved(path="rescue", step=50, written_ns=500, is_rescue=True, is_of_this_job=True)
REGULAR = Saved(path="checkpoint-40", step=40, written_ns=400, is_rescue=False, is_of_this_job=True)
EARLIER = replace(RESCUE, is_of_this_job=False)
AFRESH = Asked(is_origin=True)
NEWEST = Asked(path="checkpoint-40", step=40, written_ns=400, is_newest=True)
OLDER = Asked(path="checkpoint-20", step=20, written_ns=200)


@pytest.mark.parametrize("asked", [AFRESH, NEWEST, replace(OLDER, is_origin=True)])
def test_a_job_resumes_from_its_own_rescue(asked):
    assert choose(asked, [RESCUE, REGULAR]) == RESCUE
    assert unused(asked, [RESCUE, REGULAR]) is None


def test_a_script_that_goes_back_on_purpose_gets_its_checkpoint():
    assert choose(OLDER, [RESCUE, REGULAR]) is None
    assert unused(OLDER, [RESCUE, REGULAR]) == RESCUE


def test_a_script_without_code_to_resume_gets_a_newer_regular_checkpoint():
    assert choose(AFRESH, [replace(RESCUE, step=39), REGULAR]) == REGULAR
    assert choose(NEWEST, [replace(RESCUE, step=39), REGULAR]) is None


@pytest.mark.parametrize("asked", [AFRESH, NEWEST])
def test_a_checkpoint_that_is_not_finite_is_never_chosen(asked):
    bad, good = replace(REGULAR, is_finite=False), replace(REGULAR, path="checkpoint-20", step=20, written_ns=200)
    assert (choose(asked, [bad, good]), not_finite(asked, [bad, good], good)) == (good, bad)
    assert (choose(asked, [bad]), not_finite(asked, [bad], None)) == (None, bad)
    assert not_finite(asked, [RESCUE, bad], RESCUE) is None


def test_a_rescue_is_preferred_to_the_checkpoint_of_its_step():
    assert choose(NEWEST, [REGULAR, same := replace(RESCUE, step=40)]) == same


def test_a_finished_training_does_not_get_the_checkpoint_of_the_next_one():
    final = replace(RESCUE, step=10, is_final=True)
    assert choose(NEWEST, [final]) == final


@pytest.mark.parametrize("asked", [AFRESH, OLDER, replace(OLDER, is_origin=True)])
def test_a_later_job_gets_what_it_asks_for(asked):
    assert choose(asked, [EARLIER, replace(REGULAR, is_of_this_job=False)]) is None
    assert unused(asked, [EARLIER]) == EARLIER


@pytest.mark.parametrize("asked", [NEWEST, Asked(is_newest=True)])
def test_a_later_job_that_asks_for_the_newest_gets_the_rescue(asked):
    assert choose(asked, [EARLIER]) == EARLIER


def test_a_rescue_is_void_once_another_job_has_written_a_checkpoint():
    assert choose(replace(NEWEST, written_ns=600), [EARLIER]) is None


def test_the_newest_of_another_experiment_is_not_this_rescue():
    first = replace(EARLIER, place="version_0")
    assert choose(Asked(is_newest=True, place="version_0"), [first]) == first
    assert choose(second := Asked(is_newest=True, place="version_1"), [first]) is None
    assert unused(second, [first]) == first
