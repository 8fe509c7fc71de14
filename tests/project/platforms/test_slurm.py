"""The batch scripts of deploy/slurm on a real Slurm, with a controller and two or four nodes."""

from __future__ import annotations

import os
import re
import shutil
import tempfile
import time
from pathlib import Path

import pytest

from tests.project.platforms.servers import Servers
from tests.support.e2e.harness import RDZVRUN, WORKERS, until
from tests.support.e2e.named_hosts import named_hosts
from tests.support.paths import ROOT

CHANGES = {
    "#SBATCH --gpus-per-node=8\n": "",
    "--cpus-per-task=64": "--cpus-per-task=1",
    "--nproc-per-node=auto": "--nproc-per-node=1 --rdzv-conf=trust_folder=1",
    "sleep 60": "sleep 1",
}
ELASTIC = {"min_nodes=$SLURM_NNODES": "min_nodes=1"}
RESCUE = {"  rdzvrun --nnodes": "  rdzvrun --rescue --nnodes"}
CONFIGURATION = """
ClusterName=trial
SlurmctldHost=head-1
SlurmUser=root
AuthInfo=socket={0}/munge.socket,cred_expire=10
StateSaveLocation={0}
SlurmctldPidFile={0}/controller.pid
SlurmdSpoolDir={0}/%n
SlurmdPidFile={0}/%n.pid
MpiDefault=none
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=batch_sched_delay=0,sched_interval=1
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=n[1-{1}] CPUs=1
PartitionName=usual Nodes=ALL Default=YES PriorityTier=1 GraceTime=60
PartitionName=urgent Nodes=ALL PriorityTier=2 PreemptMode=OFF
"""
BREAKS_N2 = """
import os
HOST = os.environ["SLURMD_NODENAME"]
if HOST == "n2" and os.path.exists("n2-has-run"):
    raise RuntimeError("No CUDA GPUs are available")
open(f"{HOST}-has-run", "w").close()
"""
TRAINING = """
import os, signal, sys, time, torch, rdzv
from tests.support.e2e.workers.stand_in import record
assert sys.argv[1:] == {arguments}
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.Adam(model.parameters())
for step, _ in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), range(40)):
    optimizer.zero_grad()
    model(torch.ones(4)).square().sum().backward()
    optimizer.step()
    record("step", step=step)
    time.sleep(0.1)
    if (step, os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]) == (20, "1", "0"):
        os.kill(os.getpid(), signal.SIGKILL)
torch.distributed.destroy_process_group()
"""


class Slurm:
    """A cluster, and the one job that a test submits."""

    def __init__(self, jobs, servers, head, nodes):
        self.jobs, self.servers, self.head = jobs, servers, head
        self.as_user = ()
        here = jobs.directory
        (here / "slurm.conf").write_text(CONFIGURATION.format(here, len(nodes)))
        (here / "munge.key").write_bytes(os.urandom(1024))
        files = (f"--{name}-file={here}/munge.{name}" for name in ("key", "pid", "seed", "log"))
        servers.start(head, "munged", "--foreground", "--force", f"--socket={here}/munge.socket", *files)
        until((here / "munge.socket").exists, "munged runs")
        servers.start(head, "slurmctld", "-D", "-i")
        self.nodes = {node.name: servers.start(node, "slurmd", "-D") for node in nodes}
        idle = f"{len(nodes)} idle"
        until(lambda: servers.ask(head, "sinfo", "-h", "-pusual", "-o%D %t", check=False) == idle, "nodes are idle")

    def run(self, *command):
        env = {"PATH": f"{RDZVRUN.parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT), "PET_START_METHOD": "exec"}
        env["HOME"] = str(self.jobs.directory)
        return self.servers.ask(self.head, *self.as_user, *command, env=self.jobs.environment("slurm", env))

    def drop_rights(self):
        """Submit as an ordinary user, who must be able to read the checkout and its environment."""
        self.as_user = ("setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups")
        shutil.chown(self.jobs.directory, "nobody")
        shutil.chown(self.jobs.directory / "progress.jsonl", "nobody")

    def start_daemon(self):
        (self.jobs.directory / ".rendezvousd-token").write_text("0123456789abcdef")
        self.servers.start(self.head, RDZVRUN.with_name("rendezvousd"), "--insecure")

    def submit(self, name, *options, changes=None, script=None):
        """Submit a script, and return when both nodes train."""
        text = (ROOT / "deploy/slurm" / name).read_text()
        for old, new in (CHANGES | (changes or {})).items():
            assert (old in text) == (new is not None)
            text = text.replace(old, new or "")
        (self.jobs.directory / name).write_text(text.replace(",head-2:29400", ""))
        script = script or (WORKERS / "saver.py").read_text().replace("0.002", "0.05")
        (self.jobs.directory / "train.py").write_text(script)
        self.run("sbatch", *options, name)
        self.trains(2)

    def trains(self, size):
        until(lambda: self.jobs.progress(event="step", world=size, rank=size - 1), f"{size} ranks train")
        until(lambda: self.jobs.progress(event="step", world=size, rank=0), "rank 0 trains")

    def mark_down(self, node):
        """Do what the controller does after SlurmdTimeout."""
        self.run("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=lost")

    def next_state(self):
        """Return the state of the job after it has stopped running."""

        def state():
            time.sleep(0.3)  # between two questions to the controller
            found = re.search(r"JobState=(\w+)", self.run("scontrol", "show", "job", "1"))[1]
            return found not in ("RUNNING", "COMPLETING") and found

        return until(state, "the job stops")

    def output(self):
        return "".join(path.read_text() for path in self.jobs.directory.glob("slurm-*.out"))


@pytest.fixture
def tmp_path():
    """Other users cannot enter the folders of pytest."""
    with tempfile.TemporaryDirectory(prefix="slurm-") as folder:
        yield Path(folder)


@pytest.fixture
def slurm(jobs, tmp_path, request):
    names = getattr(request, "param", "n1 n2").split()
    env = {"SLURM_CONF": str(tmp_path / "slurm.conf")}
    with named_hosts(tmp_path, ("head-1", *names)) as (head, *nodes), Servers(tmp_path, env) as servers:
        cluster = Slurm(jobs, servers, head, nodes)
        yield cluster
        print(cluster.output())


@pytest.mark.parametrize("program", ["train.py", "train.sh"])
def test_the_job_trains_through_a_kill(slurm, jobs, program):
    """The shell script has no --rescue, so it begins again."""
    if program == "train.sh":
        (jobs.directory / program).write_text('#!/bin/sh\npython train.py "$@"\n')
        (jobs.directory / program).chmod(0o755)
        changes = {"  train.py\n": "  --no-python ./train.sh --lr 3\n"}
        slurm.submit("train.sbatch", changes=changes, script=TRAINING.format(arguments=["--lr", "3"]))
    else:
        slurm.submit("train.sbatch", changes=RESCUE, script=TRAINING.format(arguments=[]))
    assert slurm.next_state() == "COMPLETED"
    steps = [event["step"] for event in jobs.progress(event="step", rank=1, round=2, world=2)]
    assert steps[0] in ((0,) if program == "train.sh" else (19, 20, 21))
    assert steps == list(range(steps[0], 40))


@pytest.mark.timeout(900)
@pytest.mark.parametrize("slurm", ["n1 n2 n3 n4"], indirect=True)
@pytest.mark.parametrize("name", ["requeue.sbatch", "spare.sbatch"])
def test_an_ordinary_user_finishes_on_sound_hosts(slurm, jobs, name):
    """The worker on n2 dies in step 20, and none starts there after that. The user has excluded n3."""
    script = BREAKS_N2 + TRAINING.format(arguments=[]).replace('os.environ["RANK"]', "HOST").replace('"1"', '"n2"')
    script = script.replace("step=step", "step=step, host=HOST, user=os.getuid()")
    changes = {"trust_folder=1": "trust_folder=1,join_timeout=40"}
    if name == "spare.sbatch":
        changes = {"--nproc-per-node=auto": "--nproc-per-node=1", "=3600": "=3600,trust_folder=1", "sleep 60": None}
    slurm.drop_rights()
    slurm.submit(name, "--exclude=n3", changes=changes | RESCUE, script=script)
    until(lambda: "no longer start" in slurm.output(), "n2 is suspected")
    if name == "requeue.sbatch":
        assert slurm.next_state() == "PENDING"
        assert slurm.run("squeue", "--noheader", "--format=%x") in ("n3,n2", "n[2-3]")
    until(lambda: jobs.progress(event="step", host="n4"), "n4 trains")
    assert slurm.next_state() == "COMPLETED"
    steps = jobs.progress(event="step", host="n4")
    assert (steps[0]["step"] in (19, 20, 21), steps[-1]["step"], steps[0]["user"] > 0) == (True, 39, True)
    assert re.findall(r"^n\d", (jobs.directory / "bad-hosts").read_text(), re.MULTILINE) == ["n2"]


def test_the_job_is_complete_although_its_second_node_dies(slurm, jobs):
    slurm.submit("train.sbatch", changes=ELASTIC)
    slurm.nodes["n2"].kill()
    slurm.mark_down("n2")
    slurm.trains(1)
    jobs.order("finish")
    assert slurm.next_state() == "COMPLETED"


@pytest.mark.parametrize(
    ("name", "option", "state"),
    [("requeue.sbatch", "--requeue", "PENDING"), ("train.sbatch", "--no-requeue", "CANCELLED")],
)
def test_a_job_without_enough_nodes_does_not_keep_its_allocation(slurm, name, option, state):
    slurm.submit(name, option, changes={"trust_folder=1": "trust_folder=1,join_timeout=20"})
    slurm.nodes["n1"].kill()
    slurm.mark_down("n1")
    assert slurm.next_state() == state


@pytest.mark.parametrize("name", ["train.sbatch", "train-etcd.sbatch"])
def test_a_training_that_outlives_the_first_node_keeps_its_output_and_ends_the_job(slurm, jobs, name):
    slurm.start_daemon()
    slurm.submit(name, changes=ELASTIC)
    slurm.nodes["n1"].kill()
    slurm.mark_down("n1")
    slurm.trains(1)
    until(lambda: len(jobs.progress(event="step", world=1)) > 100, "the watchers let it train")
    jobs.order("finish")
    assert slurm.next_state() == "CANCELLED"
    assert "job succeeded" in slurm.output()
    assert (jobs.directory / "slurm-1.outcome").read_text() == "0\n"


@pytest.mark.parametrize(
    "command",
    ["scancel --batch --signal=USR1 1", "sbatch --partition=urgent --nodes=2 --wrap=true"],
    ids=["time limit", "preemption"],
)
def test_the_workers_save_before_the_job_goes_back_into_the_queue(slurm, jobs, command):
    slurm.submit("requeue.sbatch")
    slurm.run(*command.split())
    assert slurm.next_state() == "PENDING"
    saved = int((jobs.directory / "saved").read_text())
    assert [event["step"] for event in jobs.progress(event="stopped")] == [saved, saved]


def test_a_cancelled_job_does_not_come_back(slurm):
    slurm.submit("requeue.sbatch")
    slurm.run("scancel", "1")
    assert slurm.next_state() == "CANCELLED"


def test_two_commands_of_one_allocation_are_two_jobs(slurm):
    """One has an srun for each node. The other has one srun, and arguments that differ between its nodes."""
    slurm.start_daemon()
    start = "rdzvrun --nnodes=2 --rdzv-endpoint=head-1 --no-python"
    slurm.run("sbatch", "--wait", "--nodes=2", f"""--wrap=
        srun --overlap -N1 -n1 -wn1 {start} echo first &
        until grep -q '1 of 2 nodes' slurm-1.out; do sleep 0.1; done
        srun --overlap sh -c 'exec {start} echo second on $SLURMD_NODENAME'
        srun --overlap -N1 -n1 -wn2 {start} echo first
        wait""")  # fmt: skip
    lines = re.findall("^(?:first|second).*", slurm.output(), re.MULTILINE)
    assert sorted(lines[:2]) + lines[2:] == ["second on n1", "second on n2", "first", "first"]
