"""The batch scripts of deploy/slurm, with programs that stand in for Slurm's."""

from __future__ import annotations

import re
import shutil
import signal

import pytest

from tests.support.e2e.failover_site import leader_killed, site
from tests.support.e2e.harness import WORKERS, JobHarness
from tests.support.e2e.programs.sbatch import NODES, wants
from tests.support.e2e.slurm import BatchJob
from tests.support.paths import ROOT
from tests.support.slow import slow

CONF = "trust_folder=1,last_call_timeout=60"  # the first round has both nodes, also if one starts slowly
ONE_WORKER = {"--nproc-per-node=auto": f"--nproc-per-node=1 --rdzv-conf={CONF} --local-addr=127.0.0.1"}
TRAIN = """
import runpy, sys
sys.argv[1:] = {options!r}
runpy.run_path({script!r}, run_name="__main__")
"""


@pytest.mark.slow
def test_the_job_succeeds_although_a_node_dies(jobs: JobHarness) -> None:
    shutil.copy(WORKERS / "stand_in.py", jobs.directory / "train.py")
    changes = {**ONE_WORKER, "  train.py": "  train.py --all-reduce", "min_nodes=$SLURM_NNODES": "min_nodes=1"}
    batch = BatchJob(jobs, ROOT / "deploy/slurm/train.sbatch", changes).start()
    world = jobs.world(2)
    assert world.nodes == NODES, "ranks follow the order of Slurm's nodes"
    (launcher,) = (process for process in jobs.alive(NODES[1]) if process.name() == "rdzvrun")
    launcher.kill()
    assert jobs.world(1, after=world).nodes == NODES[:1]
    jobs.order("finish")
    assert batch.ends() == 0


@pytest.mark.slow
def test_a_model_is_trained(jobs: JobHarness) -> None:
    script, options = str(ROOT / "examples/digits_ddp.py"), ["--epochs=5", f"--checkpoint={jobs.directory}/digits.pt"]
    (jobs.directory / "train.py").write_text(TRAIN.format(script=script, options=options))
    batch = BatchJob(jobs, ROOT / "deploy/slurm/train.sbatch", ONE_WORKER).start({"PET_START_METHOD": "zygote"})
    assert batch.ends() == 0
    assert re.search(r"accuracy .* 0\.9", batch.text())


@pytest.mark.smoke
@pytest.mark.torch(False)
def test_a_job_goes_back_into_the_queue_shortly_before_its_end(jobs: JobHarness) -> None:
    shutil.copy(WORKERS / "saver.py", jobs.directory / "train.py")
    job = BatchJob(jobs, ROOT / "deploy/slurm/requeue.sbatch", ONE_WORKER)
    warning = re.fullmatch(r"B:(\w+)@300", wants(ROOT / "deploy/slurm/requeue.sbatch").signal)
    assert warning is not None
    batch = job.start()
    jobs.world(2)
    batch.send(signal.Signals[f"SIG{warning[1]}"])
    assert batch.ends() == 93
    assert job.queued() == [job.id]
    (step,) = {event["step"] for event in jobs.progress(event="stopped")}
    again = job.start()
    jobs.until(lambda: len(jobs.progress(event="start")) == 4, "the workers start again")
    jobs.until(lambda: len(jobs.progress(event="step", step=step)) == 2, "they continue with the next step")
    jobs.order("finish")
    assert again.ends() == 0
    assert job.queued() == [job.id]


@pytest.mark.parametrize(("code", "again"), [slow(3, False), (91, True)])
@pytest.mark.torch(False)
def test_the_exit_code_decides_whether_a_failed_job_runs_again(jobs: JobHarness, code: int, again: bool) -> None:
    (jobs.directory / "train.py").write_text(f"raise SystemExit({code})")
    changes = {**ONE_WORKER, "--max-restarts=3": "--max-restarts=0"}
    job = BatchJob(jobs, ROOT / "deploy/slurm/requeue.sbatch", changes)
    assert job.start().ends() == code
    assert job.queued() == ([job.id] if again else ())


@pytest.mark.slow
def test_the_training_survives_the_leader_of_the_sites_daemons(jobs: JobHarness) -> None:
    (jobs.directory / "train.py").symlink_to(WORKERS / "stand_in.py")
    (jobs.directory / ".rendezvousd-token").write_text("0123456789abcdef")
    with site(jobs) as daemons:
        changes = {**ONE_WORKER, "head-1:29400,head-2:29400": daemons.endpoint}
        batch = BatchJob(jobs, ROOT / "deploy/slurm/train-etcd.sbatch", changes).start({"HOME": str(jobs.directory)})
        world = jobs.world(2)
        with leader_killed(daemons):
            jobs.goes_on(world)
        jobs.order("finish")
        assert batch.ends() == 0
