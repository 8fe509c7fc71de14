"""The computed month counts each cost once, and gives torchrun its best interval."""

import random
import statistics
from dataclasses import replace

import pytest

from rdzv.rescue.worker.stores.slots.pace import paying_interval_s
from tests.bench.month import measured, tables, thirty_days
from tests.bench.month.schedule import Kind
from tests.bench.month.thirty_days import JOBS, MONTH_S
from tests.support.paths import ROOT

SMALL, MEDIUM, LARGE, SPOT, SAVING_SPOT = JOBS
STALLS = dict.fromkeys(Kind, 10.0)


def test_the_largest_job_fails_as_often_as_llama_3():
    assert sum(LARGE.faults.values()) == pytest.approx(419 * 30 / 54)


def test_spot_nodes_have_the_other_faults_too():
    assert SPOT.faults == SMALL.faults | {Kind.PREEMPTION: 8 * 30}


@pytest.mark.parametrize("job", JOBS, ids=lambda job: job.name)
@pytest.mark.parametrize("factor", [0.5, 0.9, 1.1, 2])
def test_no_other_interval_is_better_for_torchrun(job, factor):
    other = thirty_days.under_torchrun(job, STALLS, factor * thirty_days.best_interval_s(job))
    assert thirty_days.under_torchrun(job, STALLS).total_s < other.total_s


def test_rdzvrun_without_the_rescue_differs_only_in_its_wait_for_silent_hosts():
    quick_with_hangs = STALLS | {Kind.HANG: 0.0}
    ours = thirty_days.under_rdzvrun(LARGE, quick_with_hangs, STALLS)
    waits_s = ours.total_s - thirty_days.under_torchrun(LARGE, STALLS).total_s
    assert waits_s == pytest.approx(60 * (35 + 7) * 30 / 54)


def test_a_script_that_saves_at_a_notice_loses_only_the_write_and_the_restart():
    more_s = thirty_days.under_torchrun(SAVING_SPOT, STALLS).total_s - thirty_days.under_torchrun(SMALL, STALLS).total_s
    assert more_s == pytest.approx(240 * (12 + 10 + 20 + 5 + 12))


def test_a_rescued_job_pays_for_hourly_checkpoints():
    assert thirty_days.under_rescue(SMALL, STALLS).in_checkpoints_s == pytest.approx(720 * 0.668 * 1500 / 747)


def test_each_unsaved_step_is_paid_for(monkeypatch):
    job = replace(SMALL, step_s=1.0)
    before_s = thirty_days.under_rescue(job, STALLS).total_s
    monkeypatch.setattr(measured, "UNSAVED_S", measured.UNSAVED_S + 0.001)
    assert thirty_days.under_rescue(job, STALLS).total_s - before_s == pytest.approx(MONTH_S / 1000)


def test_only_a_planned_stop_repeats_no_interval():
    repeated_s = {
        kind: thirty_days.rescue_adds_s(kind, SMALL, 50) - thirty_days.rescue_adds_s(kind, SMALL, 20)
        for kind in (Kind.KILL, Kind.DEAD, Kind.PREEMPTION)
    }
    assert repeated_s == pytest.approx({Kind.KILL: 90, Kind.DEAD: 90, Kind.PREEMPTION: 0})


def test_a_silent_host_costs_its_wait():
    silent_s = thirty_days.rescue_adds_s(Kind.SILENT, LARGE, 1)
    assert silent_s - thirty_days.rescue_adds_s(Kind.DEAD, LARGE, 1) == pytest.approx(9 + 60)


def test_the_saved_steps_cost_as_much_as_in_simulated_months(monkeypatch):
    monkeypatch.setattr(measured, "UNSAVED_S", 0.0)
    monkeypatch.setattr(measured, "SNAPSHOT_STALL_S_PER_BYTE", 0.0)
    chance = random.Random(1)
    months = 20
    saves = 0
    for _ in range(months):
        left_s = MONTH_S
        earlier_s = []
        while left_s > 0:
            healthy_s = min(left_s, chance.expovariate(1 / MEDIUM.between_faults_s))
            left_s -= healthy_s
            age_s = 0.0
            usual_s = statistics.median_low(earlier_s[-3:] or [0])
            earlier_s = [*earlier_s, healthy_s] if healthy_s >= 600 else []
            while age_s < healthy_s:
                interval_s = paying_interval_s(measured.SAVED_S, max(age_s, usual_s))
                age_s += max(1, interval_s // MEDIUM.step_s) * MEDIUM.step_s
                saves += 1
    simulated_s = saves * measured.SAVED_S / months
    assert thirty_days.under_rescue(MEDIUM, STALLS).in_steps_s == pytest.approx(simulated_s, rel=0.05)


def test_the_manual_has_the_tables_of_the_measured_costs():
    manual = (ROOT / "docs/rescue/costs.md").read_text()
    assert tables.of_thirty_days() in manual
    assert tables.of_other_scripts() in manual
