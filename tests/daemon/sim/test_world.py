"""The whole system in simulated time: real daemons, elections, launchers and sessions on simulated machines.

A seed defines a cluster and a list of faults before the run begins (world/plan.py). After every event, world/checker.py
checks the invariants from outside. In half of the runs the faults stop, and the job must end correctly. A failing seed
is printed with the fewest faults that still make it fail. Add it to world/seeds.txt with the error that it found. make
sim SEEDS=20000 runs more, and make sim SEED=7 repeats one.

In some of the runs with one daemon, the launcher of a node hosts it. That node dies or leaves, and returns.

Half of the seeds have more than one uniform job (world/wide.py): another job on the same daemons, other tokens and
options, --on-daemon-loss=stop, workers that call the job's store, slow readers, an etcd that accepts only small
requests, jobs that are treated as large ones, and sequences that faults at random times hardly produce.

In a quarter of the seeds, operators and schedulers drain nodes, and workers save their state first. In a third, workers
of some nodes or of all survive a round and go on in the next one.

A fifth of the seeds from a million on may be jobs with node multiples, segments and GPUs that break (world/shapes.py).
A seventh of those from two million on are jobs with --rescue (world/rescuers.py, world/one_writer.py).
Most of those from three million on are jobs with --late-seats, whose new workers set up, or fail to, without a round.
An eleventh of those from four million on have only events that torchrun sits out (world/calm.py).
One in 23 of those from five million on are jobs with a service (world/services.py).
"""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import threading
from dataclasses import replace

import pytest

from tests.daemon.sim.marks import KILLS_PROCESSES
from tests.sim.world.bugs import BUGS
from tests.sim.world.cluster import Cluster, carry_out, run, shrink, story
from tests.sim.world.wide import LATE_FROM, RESCUED, RESCUED_FROM, SERVED, SERVED_FROM, SHAPED, SHAPED_FROM, plan
from tests.support.paths import ROOT
from tests.support.slow import HUNT, SEED, mostly_slow

pytestmark = KILLS_PROCESSES

SEEDS = int(os.environ.get("SEEDS", "12"))
CHUNK = 12


def kept() -> list[int]:
    """Return the seeds that failed once."""
    lines = (ROOT / "tests/sim/world/seeds.txt").read_text().splitlines()
    return [int(line.split()[0]) for line in lines if line and not line.startswith("#")]


@pytest.mark.parametrize("chunk", range((SEEDS + CHUNK - 1) // CHUNK))
def test_no_invariant_is_broken_in_any_history(chunk: int) -> None:
    first = SEED + chunk * CHUNK
    failed = [report for seed in range(first, first + CHUNK) if (report := run(seed)).failure]
    assert not failed, story(failed[0])


def test_no_invariant_is_broken_in_jobs_on_gpus() -> None:
    first = SHAPED_FROM + SHAPED * SEED
    failed = [report for seed in range(first, first + SHAPED * (SEEDS // 6), SHAPED) if (report := run(seed)).failure]
    assert not failed, story(failed[0])


def test_no_invariant_is_broken_in_jobs_with_rescues() -> None:
    first = RESCUED_FROM + RESCUED * SEED
    failed = [
        report
        for seed in range(first, first + RESCUED * (SEEDS if HUNT else SEEDS // 3), RESCUED)
        if (report := run(seed)).failure
    ]
    assert not failed, story(failed[0])


def test_no_invariant_is_broken_in_jobs_with_late_seats() -> None:
    first = LATE_FROM + SEED % 900_000
    failed = [report for seed in range(first, first + (SEEDS if HUNT else SEEDS // 3)) if (report := run(seed)).failure]
    assert not failed, story(failed[0])


def test_no_invariant_is_broken_in_jobs_with_services() -> None:
    first = SERVED_FROM + SERVED * SEED
    seeds = range(first, first + SERVED * (SEEDS if HUNT else SEEDS // 3), SERVED)
    failed = [report for seed in seeds if (report := run(seed)).failure]
    assert not failed, story(failed[0])


@pytest.mark.parametrize("seed", kept())
def test_a_seed_that_failed_once_passes_now(seed: int) -> None:
    report = run(seed)
    assert not report.failure, story(report)


def test_a_job_with_a_store_that_ends_while_etcd_is_out_of_reach_gives_0_only_once() -> None:
    parted = plan(732000652)
    report = carry_out(replace(parted, wide=replace(parted.wide, calls=True)))
    assert not report.failure, story(report)
    assert sum("exits with 0" in line for line in report.history) == parted.nodes


def test_no_real_thread_runs_in_the_simulation(monkeypatch) -> None:
    started = []
    monkeypatch.setattr(threading.Thread, "start", lambda thread: started.append(thread.name))
    assert not run(2).failure
    assert started == []


def test_each_seed_has_its_own_history_which_is_the_same_in_every_process() -> None:
    """The memory layout and the order of sets do not change it."""
    seeds = range(10 if HUNT else 3)
    here = [run(seed).digest for seed in seeds]
    assert len(set(here)) == len(seeds)
    assert [run(seed).digest for seed in seeds] == here
    code = f"from tests.sim.world.cluster import run\nfor seed in {seeds!r}: print(run(seed).digest)"
    for hash_seed in ("1", "2"):
        env = {**os.environ, "PYTHONHASHSEED": hash_seed}
        output = subprocess.run(
            [sys.executable, "-c", code], cwd=ROOT, env=env, capture_output=True, text=True, check=True
        )
        assert output.stdout.split() == here


def test_without_faults_a_job_trains_in_one_round_and_succeeds() -> None:
    for seed in range(10 if HUNT else 4):
        backoff = replace(
            plan(seed, "liveness"), faults=(), loss=0.0, delay_s=0.001, arrivals_s=(0.0,) * plan(seed).nodes
        )
        report = carry_out(backoff)
        assert not report.failure
        assert any("exits with 0: job succeeded" in line for line in report.history)


@pytest.mark.parametrize("name", mostly_slow(BUGS, 6))
def test_a_deliberate_bug_is_found(name: str) -> None:
    bug = BUGS[name]
    with bug.planted():
        found = next((seed for seed in bug.seeds if carry_out(bug.plan(seed)).failure), None)
    assert found is not None
    assert not carry_out(bug.plan(found)).failure, "this seed fails without the bug too"


def test_a_failure_is_printed_with_the_fewest_faults_and_the_command_that_repeats_it() -> None:
    bug = BUGS["a round's number is taken for its identity"]
    with bug.planted():
        report = next(report for seed in bug.seeds if (report := run(seed)).failure)
        shortest = shrink(report)
        printed = story(report)
    assert shortest.rule == report.rule
    assert 0 < len(shortest.plan.faults) <= len(report.plan.faults)
    assert f"make sim SEED={report.plan.seed}" in printed
    for fault in shortest.plan.faults:
        assert str(fault) in printed


def test_a_scheduled_job_with_rescue_leaves_no_file_in_the_working_directory(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    report = run(2_000_154)
    assert report.plan.wide.scheduled
    assert report.plan.wide.rescue
    assert not report.failure
    assert not list(tmp_path.iterdir())


def test_a_logger_that_a_simulation_has_silenced_works_in_later_tests(monkeypatch, caplog):
    log, begin = logging.getLogger("rendezvousd.silenced"), Cluster.begin
    monkeypatch.setattr(Cluster, "begin", lambda cluster: log.warning("inside") or begin(cluster))
    run(0)
    log.warning("afterwards")
    assert caplog.messages == ["afterwards"]
