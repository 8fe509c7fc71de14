"""The pods of deploy/kubernetes train, as processes on hosts with the names that they have in a cluster."""

from __future__ import annotations

import base64
import signal
import tempfile
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest

from rdzv.net import credentials
from rendezvousd.common.exit_codes import DRAINED
from tests.chaos import sandbox
from tests.support import helm, needs
from tests.support.certificates import make_ca, make_certificate
from tests.support.e2e.harness import RDZVRUN, WORKERS, JobHarness
from tests.support.e2e.lost_hosts import Cluster
from tests.support.e2e.named_hosts import NamedHost, named_hosts
from tests.support.e2e.pods import Pod, manifest, pod_spec
from tests.support.slow import slow

pytestmark = pytest.mark.system(sandbox.missing())

ETCD = ("etcd-0", "etcd-1", "etcd-2")
DAEMONS = ("rendezvousd-a", "rendezvousd-b")
TOKEN = "jobs:node:default/*:0123456789abcdef"
SECRET = "00112233445566778899aabbccddeeff\n"  # as openssl prints it
OPERATOR = "operators:operator,reader:*:fedcba9876543210"
ONE_WORKER = {"PET_NPROC_PER_NODE": "1"}  # the manifests take one for each device of the host


def install_script(jobs: JobHarness) -> None:
    """Put the script of the training image into the working directory."""
    (jobs.directory / "train.py").symlink_to(WORKERS / "stand_in.py")


def metadata(job: str, index: int) -> Mapping[str, str]:
    """Return the labels and annotations that the controllers give to a pod."""
    return {
        "batch.kubernetes.io/job-name": job,
        "batch.kubernetes.io/controller-uid": "4a5c0b4e-job",
        "batch.kubernetes.io/job-completion-index": str(index),
        "jobset.sigs.k8s.io/jobset-uid": "8c1d4f5a-0b1e-4a37-9d0c-5d1f0f7f3c55",
        "jobset.sigs.k8s.io/jobset-name": "train",
        "jobset.sigs.k8s.io/coordinator": "train-node-0-0.train",
    }


def initialized(jobs: JobHarness, pod: Pod, secret: str = SECRET) -> Pod:
    """Run the init containers of a pod whose variables from a Secret have this value, and return the pod."""
    pod = replace(pod, volumes={"tokens": Path(tempfile.mkdtemp(dir=jobs.directory)), **pod.volumes})
    for container in pod.spec.get("initContainers", ()):
        assert replace(pod, spec=helm.with_only(container, secret)).start(jobs).ends() == 0
    return replace(pod, spec=helm.with_only(dict(pod.container), secret))


@pytest.mark.parametrize(
    ("path", "kind"), [("jobset/jobset.yaml", "JobSet"), ("trainer/runtime.yaml", "ClusterTrainingRuntime")]
)
def test_a_token_depends_on_a_secret_and_on_the_job(jobs: JobHarness, path: str, kind: str) -> None:
    def token(secret: str, uid: str, index: int) -> str:
        annotations = {**metadata("train-node-0", index), "jobset.sigs.k8s.io/jobset-uid": uid}
        pod = Pod(host=NamedHost("pod", "127.0.0.1", ()), spec=pod_spec(manifest(path, kind)), metadata=annotations)
        return credentials.token(initialized(jobs, pod, secret).environment())

    assert token(SECRET, "one", 0) == token(SECRET, "one", 1)
    assert len({token(SECRET, "one", 0), token(SECRET, "two", 0), token(SECRET.upper(), "one", 0)}) == 3
    if kind == "JobSet":
        assert SECRET.strip() not in token(SECRET, "one", 0), "the API server accepts this secret"


@pytest.mark.slow
@pytest.mark.skipif(bool(needs.program("kubectl")), reason="kubectl is not installed")
def test_a_job_at_two_daemons_with_etcd(jobs: JobHarness, tmp_path: Path) -> None:
    """The leading daemon dies, and a pod is deleted and replaced."""
    install_script(jobs)
    objects = helm.built(helm.copy_with_secrets("daemon", tmp_path, f"{OPERATOR}\n{TOKEN}\n"))
    (tmp_path / "job").mkdir()
    (tmp_path / "job/tokens").write_text(f"{TOKEN}\n")
    nodes = ("train-0", "train-1")
    services = {f"{name}.etcd": (name,) for name in ETCD} | {
        "rendezvousd.rendezvousd": DAEMONS,
        "rendezvousd": DAEMONS,
    }
    with named_hosts(tmp_path, (*ETCD, *DAEMONS, *nodes), services) as hosts:
        spec = pod_spec(helm.of_kind(objects, "Deployment"))
        volumes = helm.secret_volumes(spec, objects, tmp_path)
        daemons = [Pod(host=host, spec=spec, volumes=volumes) for host in hosts[3:5]]
        spec = helm.with_only(pod_spec(helm.of_kind(objects, "StatefulSet"))["containers"][0])
        members = [Pod(host=host, spec=spec, volumes=volumes | {"data": tmp_path / host.name}) for host in hosts[:3]]
        spec = pod_spec(manifest("job/job.yaml", "Job"))
        pods = [
            Pod(host=host, spec=spec, volumes={"tokens": tmp_path / "job"}, metadata=metadata("train", index))
            for index, host in enumerate(hosts[5:])
        ]
        for member in members:
            member.start(jobs)
        running = [daemon.start(jobs) for daemon in daemons]
        first, second = (pod.start(jobs, **ONE_WORKER) for pod in pods)
        world = jobs.world(2)
        assert world.nodes == nodes
        # The job needs only one daemon, so the other one may still be starting. A kubelet also repeats its probes.
        jobs.until(lambda: daemons[0].passes("livenessProbe", jobs), "the first daemon lives")
        jobs.until(lambda: daemons[1].passes("readinessProbe", jobs), "the second daemon is ready")
        assert pods[0].passes("livenessProbe", jobs)

        shown = daemons[1].execute(jobs, "rdzvctl", "why", "default/train")
        assert shown.ends() == 0
        assert "train runs" in shown.text()

        leader = next(daemon for daemon in running if " serves on " in daemon.text())
        leader.kill()
        jobs.goes_on(world)

        second.send(signal.SIGTERM)
        assert second.ends() == DRAINED
        replacement = pods[1].start(jobs, **ONE_WORKER)
        assert jobs.world(2, after=world).nodes == nodes
        jobs.order("finish")
        assert [first.ends(), replacement.ends()] == [0, 0]


@pytest.mark.parametrize(
    ("path", "kind"), [("jobset/jobset.yaml", "JobSet"), slow("trainer/runtime.yaml", "ClusterTrainingRuntime")]
)
def test_pods_that_need_no_other_daemon(jobs: JobHarness, tmp_path: Path, path: str, kind: str) -> None:
    install_script(jobs)
    nodes = ("train-node-0-0", "train-node-0-1")
    spec = pod_spec(manifest(path, kind))
    with named_hosts(tmp_path, nodes, {"train-node-0-0.train": nodes[:1]}) as hosts:
        pods = [Pod(host=host, spec=spec, metadata=metadata("train-node-0", index)) for index, host in enumerate(hosts)]
        started = [
            initialized(jobs, pod).start(jobs, **(ONE_WORKER if kind == "JobSet" else of_trainer(index)))
            for index, pod in enumerate(pods)
        ]
        assert jobs.world(2).nodes == nodes
        jobs.order("finish")
        assert [node.ends() for node in started] == [0, 0]
    assert started[0].printed("hosting the rendezvous here")
    assert not started[0].printed("any process that reaches this port can join"), "the pods have a token"


@pytest.mark.slow
@pytest.mark.skipif(bool(helm.MISSING), reason=helm.MISSING)
@pytest.mark.parametrize(("folder", "kind"), [("jobset", "JobSet"), ("trainer", "ClusterTrainingRuntime")])
def test_pods_train_at_the_charts_daemon_with_tls(jobs: JobHarness, tmp_path: Path, folder: str, kind: str) -> None:
    install_script(jobs)
    release = helm.rendered("backend=memory", "tls.secret=tls")
    for name in ("daemon", "job", "tls"):
        (tmp_path / name).mkdir()
    secret = helm.of_kind(release, "Secret")["data"]
    (tmp_path / "daemon/tokens").write_bytes(base64.b64decode(secret["tokens"]))
    (tmp_path / "job/tokens").write_bytes(base64.b64decode(secret["jobs"]))
    make_ca(tmp_path / "tls")
    make_certificate(tmp_path / "tls", "tls", names="DNS:rendezvousd.rendezvousd")
    spec = pod_spec(helm.of_kind(helm.at_cluster_daemon(folder, tmp_path), kind))
    nodes = ("train-node-0-0", "train-node-0-1")
    with named_hosts(tmp_path, (*nodes, "daemon"), {"rendezvousd.rendezvousd": ("daemon",)}) as hosts:
        volumes = {"tokens": tmp_path / "daemon", "tls": tmp_path / "tls"}
        daemon = Pod(host=hosts[2], spec=pod_spec(helm.of_kind(release, "Deployment")), volumes=volumes)
        daemon.start(jobs)
        started = []
        for index, host in enumerate(hosts[:2]):
            pod = Pod(host=host, spec=spec, metadata=metadata("train", index), volumes={"tokens": tmp_path / "job"})
            variables = ONE_WORKER if kind == "JobSet" else of_trainer(index)
            started.append(pod.start(jobs, **variables, RENDEZVOUSD_CLIENT_CA=f"{tmp_path}/tls/ca.crt"))
        assert jobs.world(2).nodes == nodes
        shown = daemon.execute(jobs, "rdzvctl", "why", "default/train")
        assert (shown.ends(), "train runs" in shown.text()) == (0, True)
        jobs.order("finish")
        assert [node.ends() for node in started] == [0, 0]


@pytest.mark.slow
def test_the_pod_that_hosts_the_daemon_is_replaced_at_another_address(jobs: JobHarness, tmp_path: Path) -> None:
    install_script(jobs)
    name = "train-node-0-0"
    spec = pod_spec(manifest("jobset/jobset.yaml", "JobSet"))
    with named_hosts(tmp_path, (name, "train-node-0-1", "elsewhere"), {f"{name}.train": (name,)}) as hosts:
        first, second = (
            initialized(jobs, Pod(host=host, spec=spec, metadata=metadata("train-node-0", index)))
            for index, host in enumerate(hosts[:2])
        )
        lost, stays = first.start(jobs, **ONE_WORKER), second.start(jobs, **ONE_WORKER)
        world = jobs.world(2)
        lost.kill()
        elsewhere = replace(hosts[2], name=name, inside=tuple(name if x == "elsewhere" else x for x in hosts[2].inside))
        names = tmp_path / "hosts"  # all hosts see this file
        with names.open("r+") as file:
            text = file.read().replace(hosts[0].address, elsewhere.address)
            file.seek(0)
            file.write(text)
        replacement = replace(first, host=elsewhere).start(jobs, **ONE_WORKER)
        assert jobs.world(2, after=world).nodes == world.nodes
        jobs.order("finish")
        assert [stays.ends(), replacement.ends()] == [0, 0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "kind", "lost"),
    [
        ("jobset/jobset.yaml", "JobSet", 0),
        ("trainer/runtime.yaml", "ClusterTrainingRuntime", 1),
        ("job/job.yaml", "Job", 0),
    ],
)
def test_a_lost_pod_needs_no_shared_volume(jobs: JobHarness, tmp_path: Path, path: str, kind: str, lost: int) -> None:
    nodes = ("train-node-0-0", "train-node-0-1")
    services = {"train-node-0-0.train": nodes[:1], "rendezvousd.rendezvousd": ("daemon",)}
    (tmp_path / "tokens").write_text(f"{TOKEN}\n")
    cluster = Cluster(jobs)

    def start(index: int) -> None:
        host = replace(hosts[index], inside=cluster.with_new_disk(hosts[index]))
        spec = pod_spec(manifest(path, kind))
        spec["containers"][0]["command"][1:1] = ["--rescue", "--log-level=debug"]
        pod = Pod(host=host, spec=spec, metadata=metadata("train-node-0", index))
        pod = replace(pod, volumes={"tokens": tmp_path}) if kind == "Job" else initialized(jobs, pod)
        variables = of_trainer(index) if kind == "ClusterTrainingRuntime" else ONE_WORKER
        cluster.nodes[index] = pod.start(jobs, **variables, OMP_NUM_THREADS="1")

    with named_hosts(tmp_path, (*nodes, "daemon"), services) as hosts:
        options = f"--listen={hosts[2].address}:29400", f"--token-file={tmp_path}/tokens"
        daemon = jobs.start("daemon", *hosts[2].inside, str(RDZVRUN.with_name("rendezvousd")), *options)
        start(0)
        start(1)
        step = cluster.delivers()
        cluster.kill(lost)
        start(lost)
        assert cluster.trains(2) >= step - 1
        cluster.finish()
        daemon.kill()


def of_trainer(index: int) -> Mapping[str, str]:
    """Return what the torch plugin of Kubeflow Trainer sets for a TrainJob `train` with two nodes."""
    return {
        "PET_NNODES": "2",
        "PET_NPROC_PER_NODE": "1",
        "PET_NODE_RANK": str(index),
        "PET_MASTER_ADDR": "train-node-0-0.train",
        "PET_MASTER_PORT": "29500",
    }
