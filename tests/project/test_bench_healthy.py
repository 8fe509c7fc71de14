"""The costs of a healthy job, from the steps of two runs."""

import pytest

from tests.bench.structures import healthy
from tests.bench.structures.figures import Run, Step

GAP = 10


def run_of(*, slowness=1.0, unsaved_s=0.0, saved_s=0.0):
    """Return steps with 200 ms of the model's work, and 8 ms of the framework's."""
    steps = []
    for number in range(4 * GAP):
        is_unsaved = number % GAP != 0
        rest_s = 0.008 * slowness + unsaved_s + (0 if is_unsaved else saved_s)
        steps.append(Step(number, {"all": rest_s}, own_s=0.2 * slowness, is_unsaved=is_unsaved, updated_at=number))
    return Run([], steps, [], [])


@pytest.mark.parametrize("slowness", [0.9, 1.0, 1.1])
def test_the_costs_do_not_depend_on_the_drift_of_the_machine(slowness):
    costs = healthy.costs(run_of(slowness=slowness, unsaved_s=0.0005, saved_s=0.06), run_of())
    assert (costs.unsaved_s, costs.saved_s) == pytest.approx((0.0005, 0.06))
