"""Published launch lines for torchrun run with one word changed, and nothing else is started.

Each case is a line from the documentation of a project, with `rdzvrun` for `torchrun`, in the environment that its
platform sets up. Hosts are network namespaces.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import pytest
import yaml  # type: ignore[import-untyped]

from tests.chaos import sandbox
from tests.support.e2e import slurm
from tests.support.e2e.harness import RDZVRUN, WORKERS, JobHarness, LauncherProcess
from tests.support.e2e.named_hosts import NamedHost, named_hosts
from tests.support.paths import ROOT

pytestmark = pytest.mark.system(sandbox.missing())

HOSTS = ("node-a", "node-b")
# Pods have further names: that of a pod in its headless Service, and that of the Service, which all pods have.
NAMES = {"node-a.example.com": HOSTS[:1], "job-node-0-0.job": HOSTS[:1], "job-worker-0": HOSTS[:1], "service": HOSTS}


@dataclass(frozen=True)
class Platform:
    """What starts the same line on each node."""

    line: str
    env: Mapping[str, str] = field(default_factory=dict)
    rank: str = ""  # the variable with the node's number


SLURM = {
    "torchtitan": "srun rdzvrun --nnodes 2 --nproc_per_node 2 --rdzv_id 101 --rdzv_backend c10d "
    '--rdzv_endpoint "$head_node_ip:29500" ./train.py --job.config_file llama3_8b.toml',
    "PyTorch's tutorial": "srun rdzvrun --nnodes 2 --nproc_per_node 1 --rdzv_id $RANDOM --rdzv_backend c10d "
    "--rdzv_endpoint $head_node_ip:29500 train.py --all-reduce 50 10",
}
KUBEFLOW = {"PET_NNODES": "2", "PET_NPROC_PER_NODE": "1"}
PLATFORMS = {
    "SkyPilot": Platform(
        "rdzvrun --nnodes=$SKYPILOT_NUM_NODES --nproc_per_node=1 --node_rank=${SKYPILOT_NODE_RANK} "
        '--master_addr="$(echo "$SKYPILOT_NODE_IPS" | head -n1)" --master_port=8008 train.py',
        env={"SKYPILOT_NUM_NODES": "2", "SKYPILOT_NODE_IPS": "10.77.0.2\n10.77.0.3"},
        rank="SKYPILOT_NODE_RANK",
    ),
    "Kubeflow Trainer": Platform(
        "rdzvrun train.py",
        env={**KUBEFLOW, "PET_MASTER_ADDR": "job-node-0-0.job", "PET_MASTER_PORT": "29400"},
        rank="PET_NODE_RANK",
    ),
    "an elastic PyTorchJob": Platform(
        "rdzvrun train.py",
        env={
            **KUBEFLOW,
            "PET_RDZV_BACKEND": "c10d",
            "PET_RDZV_ENDPOINT": "job-worker-0:23456",
            "PET_MAX_RESTARTS": "3",
        },
    ),
    "an indexed Job": Platform(
        "rdzvrun --nnodes=2 --nproc_per_node=1 --node_rank=$JOB_COMPLETION_INDEX --rdzv_id=job --rdzv_backend=c10d "
        "--rdzv_endpoint=service:29500 train.py",
        rank="JOB_COMPLETION_INDEX",
    ),
}
ONE_NODE = (
    "--nnodes=1 --nproc_per_node=1 --rdzv_id=1 --rdzv_backend=c10d --rdzv_endpoint=10.77.0.2:29501",
    "--nnodes=1 --nproc_per_node=1 --rdzv_backend=c10d --rdzv_endpoint=node-a:29502",
    "--nnodes=1 --nproc_per_node=1 --rdzv_endpoint=node-a.example.com:29503",
    "--nnodes=1 --nproc_per_node=1 --rdzv_backend=c10d --rdzv_endpoint=localhost:29504",
    "--nproc_per_node=1 --nnodes=1 --node_rank=0 --master_addr=node-a --master_port=29505",
    "--nproc_per_node=1 --rdzv_backend c10d --rdzv_endpoint=localhost:0 --local-ranks-filter 0 --role rank --tee 3",
)


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[NamedHost]]:
    with named_hosts(tmp_path_factory.mktemp("hosts"), HOSTS, NAMES) as hosts:
        yield hosts


def start(jobs: JobHarness, host: NamedHost, line: str, env: Mapping[str, str]) -> LauncherProcess:
    """Run a line on a host, in a directory with a train.py."""
    if not (jobs.directory / "train.py").exists():
        (jobs.directory / "train.py").symlink_to(WORKERS / "stand_in.py")
    path = {"PATH": f"{jobs.directory}:{RDZVRUN.parent}:{os.environ['PATH']}"}
    return jobs.start(host.name, *host.inside, "bash", "-c", line, env={**path, **env}, directory=jobs.directory)


@pytest.mark.parametrize("script", SLURM)
def test_a_batch_script_of_slurm(jobs: JobHarness, hosts: Sequence[NamedHost], script: str) -> None:
    slurm.install(jobs.directory)
    env = {"FAKE_SLURM_NODES": json.dumps({host.name: host.inside for host in hosts}), "LOGLEVEL": "INFO"}
    batch = start(jobs, hosts[0], f"head_node_ip=$(hostname --ip-address)\n{SLURM[script]}", env)
    jobs.until(lambda: {event["node"] for event in jobs.progress(event="step")} == set(HOSTS), "both nodes train")
    jobs.order("finish")
    assert batch.ends() == 0
    assert batch.text().count("hosting the rendezvous here") == 1
    assert "[node-b] the rendezvous is hosted by node-a\n" in batch.text()


@pytest.mark.slow
@pytest.mark.parametrize("platform", PLATFORMS)
def test_the_same_line_on_each_node(jobs: JobHarness, hosts: Sequence[NamedHost], platform: str) -> None:
    it = PLATFORMS[platform]
    first, second = (
        start(jobs, host, it.line, {**it.env, **({it.rank: str(rank)} if it.rank else {})})
        for rank, host in enumerate(hosts)
    )
    assert jobs.world(2).nodes == HOSTS
    jobs.order("finish")
    assert [first.ends(), second.ends()] == [0, 0]
    assert first.printed("hosting the rendezvous here")
    assert second.printed("^the rendezvous is hosted by node-a$")


@pytest.mark.slow
def test_the_task_for_skypilot(jobs: JobHarness, hosts: Sequence[NamedHost]) -> None:
    task = yaml.safe_load((ROOT / "deploy/skypilot.yaml").read_text())
    run = task["run"]
    env = {**PLATFORMS["SkyPilot"].env, "SKYPILOT_NUM_GPUS_PER_NODE": "1", "RENDEZVOUSD_TOKEN": "0123456789abcdef"}
    env |= {"BUCKET": "bucket", "SKYPILOT_TASK_ID": "task-1", "AWS_ENDPOINT_URL": "http://127.0.0.1:9"}  # it is away
    env |= {"AWS_ACCESS_KEY_ID": "dummy", "AWS_SECRET_ACCESS_KEY": "dummy"}
    env["AWS_EC2_METADATA_SERVICE_ENDPOINT"] = env["AWS_ENDPOINT_URL"]
    nodes = [
        start(jobs, host, run.replace("examples/digits.py", "train.py"), {**env, "SKYPILOT_NODE_RANK": str(rank)})
        for rank, host in enumerate(hosts)
    ]
    assert jobs.world(2).nodes == HOSTS
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0, 0]
    assert nodes[0].printed("cannot look for the rescues of earlier jobs in s3://bucket/rescues"), "it has a lineage"


@pytest.mark.slow
def test_one_node_that_names_itself(jobs: JobHarness, hosts: Sequence[NamedHost]) -> None:
    nodes = [start(jobs, hosts[0], f"rdzvrun {options} train.py", {}) for options in ONE_NODE]
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0] * len(nodes)
