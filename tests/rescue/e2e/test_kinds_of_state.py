"""An `rdzv.State` means the same in all three loops, also where its values differ between the ranks."""

import re

import pytest

from tests.support.e2e.checks import unused_snapshots
from tests.support.e2e.harness import until
from tests.support.e2e.sharded_jobs import SLOW, WARM, run_loop
from tests.support.slow import slow

SCRIPT = "kinds_of_state"


@pytest.mark.parametrize(
    ("call", "size", "features"),
    [
        slow("batches", 3, "split queue"),
        ("batches", 2, "zero"),
        slow("batches", 3, "static"),
        slow("rescue_point", 2, ""),
        slow("rounds", 2, ""),
    ],
)
def test_each_kind_of_value_survives_kills(jobs, call, size, features):
    jobs.daemon()
    result, _ = run_loop(jobs, "plain", size, "batches", *features.split(), options=(), script=SCRIPT)
    options = ("--recovery=inprocess",) if call == "rounds" else ("--rescue",)
    kills = "forward-4", "updated-8" if call == "batches" else "forward-8"
    after, steps = run_loop(jobs, "killed", size, call, *features.split(), *kills, options=options, script=SCRIPT)
    assert after == result
    assert len(steps) <= 12 + 2 * len(kills) + unused_snapshots(jobs.launchers[-1].text())


def launch(jobs, name, nnodes, *words):
    worker = ("-m", f"tests.support.e2e.workers.{SCRIPT}", str(jobs.directory / "job"), *words)
    return jobs.launch(name, nnodes, nproc=2, options=(*WARM, "--rescue"), worker=worker, env={"OMP_NUM_THREADS": "1"})


@SLOW
@pytest.mark.parametrize("has_spare", [True, False])
def test_a_node_has_all_that_a_dead_one_has_copied(jobs, has_spare):
    jobs.daemon()
    words, nnodes = ("batches", "host", "updated-7"), "2" if has_spare else "1:2"
    nodes = [launch(jobs, name, nnodes, *words) for name in "ab"]
    until(lambda: sum(it.text().count("the host may die") for it in nodes) == 4, "all ranks have made their update")
    totals = [float(total) for it in nodes for total in re.findall(r"step 7 begins with (\S+)", it.text())]
    nodes.pop(0).kill()
    nodes += [launch(jobs, "c", nnodes, *words)] if has_spare else []
    assert [it.ends() for it in nodes] == [0] * len(nodes)
    assert "resuming from the snapshot of step 7" in "".join(it.text() for it in nodes)
    if has_spare:
        result, _ = run_loop(jobs, "plain", 4, "batches", "host", options=(), script=SCRIPT)
        assert (jobs.directory / "job/result").read_text().split() == result
    else:
        assert float(re.findall(r"step 7 begins with (\S+)", nodes[0].text())[-1]) == pytest.approx(sum(totals) / 2)


@SLOW
@pytest.mark.parametrize(
    ("words", "why"),
    [(("batches", "skips"), "its ranks make different updates"), (("rescue_point", "split"), "each rank has its own")],
)
def test_a_loop_that_cannot_be_followed_trains_on(jobs, words, why):
    jobs.daemon()
    assert (node := launch(jobs, "a", "1", *words)).ends() == 0
    assert f"--rescue cannot save this training: {why}" in node.text()


@SLOW
def test_a_large_value_with_resize_may_have_another_shape_at_another_size(jobs):
    jobs.daemon()
    worker = ("-m", f"tests.support.e2e.workers.{SCRIPT}", str(jobs.directory / "job"), "batches", "bank", "forward-6")
    first = jobs.launch("a", "1", nproc=2, options=(*WARM, "--rescue"), worker=worker, restarts=0, run_id="first")
    assert first.ends() != 0
    options = ("--rescue", re.findall(r"--rescue-from=\S+", first.text())[-1])
    _, steps = run_loop(jobs, "job", 1, "batches", "bank", options=options, script=SCRIPT)
    assert len(steps) <= 12 + 2 + unused_snapshots(first.text())
