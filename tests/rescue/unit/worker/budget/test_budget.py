"""The budget of a rescue: its clock, and what happens to a value that does not fit."""

import time

import pytest
import torch

import rdzv
from rdzv.rescue.observer import Watch, allowance
from rdzv.rescue.worker.budget.costly_values import GRACE_S, SLOW_CAPTURES, CostlyValues
from rdzv.rescue.worker.budget.meter import Budget

STEP_S, PAUSE_S = 0.003, 0.1


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


def test_each_figure_has_the_work_of_its_part_of_the_training_and_none_of_the_script():
    budget = Budget(clock=(clock := Clock())).start()

    def step(*pauses, is_epoch=False):
        budget.note_epoch() if is_epoch else None
        for seconds in pauses:
            with budget.metered(), budget.metered():
                clock.now += seconds
                with budget.of_script():
                    clock.now += 100
        budget.note_update()

    step(2, is_epoch=True)
    step(1)
    step(0.01, 0.02)
    step(0.15, is_epoch=True)
    step(0.05)
    step(0.01)
    spent = budget.spent
    assert (spent.start_s, spent.epoch_s, spent.pause_s, spent.steps_s) == pytest.approx((3, 0.2, 0.02, 0.04))
    assert spent.steps == 2


def test_a_long_step_may_cost_a_hundredth_of_itself(monkeypatch):
    monkeypatch.setattr(time, "monotonic", wall := Clock())
    budget = Budget(2)
    assert budget.step_s == 2 * STEP_S
    for wall.now in range(0, 40, 4):
        budget.note_update()
    assert budget.step_s == pytest.approx(2 * 0.04)


def test_a_rehearsal_compares_all_and_does_not_count_the_excess(monkeypatch):
    monkeypatch.setattr(time, "thread_time", clock := Clock())
    budget = Budget(compares_all=True, clock=clock).start()
    with budget.metered():
        has_time = allowance.share()
        for clock.now in range(1, 60):
            assert has_time()
    budget.note_update()
    assert budget.spent.start_s == pytest.approx(5 / 6)


def decide(costs, *, may_pace, kept=()):
    values = CostlyValues()
    return [values.note(it, STEP_S, PAUSE_S, may_pace=may_pace, is_kept=kept.__contains__) for it in costs]


def test_rare_slow_captures_decide_nothing():
    found = decide([{"log": 30.0 if at % 200 == 0 else 0.001} for at in range(4000)], may_pace=False)
    assert not any(it.named or it.left_out or it.interval > 1 for it in found)


def test_a_slow_value_is_named_once_and_gives_way_after_its_grace():
    costs = [{"buffer": 0.023, "counter": 0.001}] * 60
    end = round(GRACE_S / 0.02)
    loop, trainer = decide(costs, may_pace=True), decide(costs, may_pace=False)
    assert [(at, it.named) for at, it in enumerate(loop, 1) if it.named] == [(SLOW_CAPTURES, {"buffer": 0.023})]
    assert {it.interval for it in loop[: end - 1]} == {1}
    assert {it.interval for it in loop[end + 1 :]} == {8}
    assert not any(it.left_out for it in loop)
    assert [it.left_out for it in trainer if it.left_out] == [["buffer"]]


def test_a_value_that_exceeds_a_pause_is_left_out_of_a_loop_unless_it_is_declared():
    costs = [{"cache": 0.5}] * SLOW_CAPTURES
    assert decide(costs, may_pace=True)[-1].left_out == ["cache"]
    assert decide(costs, may_pace=True, kept=["cache"])[-1].interval == 256


@pytest.mark.parametrize(("seconds", "result"), [(0.09, "the loop saves fewer steps"), (0.2, "it is left out")])
def test_a_loop_with_a_slow_value_says_so_and_resumes_exactly(job, caplog, monkeypatch, seconds, result):
    stock = Watch.costs
    monkeypatch.setattr(Watch, "costs", lambda it: {name: seconds * ("notes" in name) for name in stock(it)})

    def run(script):
        notes = []
        for at, _ in rdzv.batches(script.state, range(50)):
            script.learn(torch.rand(2, 4))
            notes.append(at)

    last = job.resume(run, ("backward", 41))
    assert f"a copy of `notes` takes {1000 * seconds:.0f} ms, and the budget of a step is 3 ms" in caplog.text
    assert result in caplog.text
    assert ("`notes` (too many changes) is not carried" in caplog.text) == (seconds > PAUSE_S)
    assert last.state.step == 50
    assert ("A failure repeats up to 33 steps" in caplog.text) == (seconds < PAUSE_S)
    assert f"the snapshot of step {14 if seconds < PAUSE_S else 40} " in caplog.text
    assert "the same as before the failure" in job.said("checked")[0]
