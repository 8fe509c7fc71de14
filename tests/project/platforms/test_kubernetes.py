"""The manifests of deploy/kubernetes on a real API server, Job controller and scheduler.

There is no kubelet, so the tests write the statuses of pods. JobSet and Kubeflow Trainer have no controller here: their
templates are submitted as Jobs.
"""

from __future__ import annotations

import base64
import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import time
from dataclasses import replace

import pytest
import yaml

from rdzv.node.launcher.events import hosts_file
from tests import releases
from tests.project.platforms.servers import Servers
from tests.support import helm
from tests.support.e2e.harness import WORKERS, until
from tests.support.e2e.named_hosts import named_hosts
from tests.support.e2e.pods import MANIFESTS, Pod, manifest, pod_spec

NODES = 8
JOBS = {
    "job": manifest("job/job.yaml", "Job")["spec"],
    "jobset": manifest("jobset/jobset.yaml", "JobSet")["spec"]["replicatedJobs"][0]["template"]["spec"],
    "trainer": manifest("trainer/runtime.yaml", "ClusterTrainingRuntime")["spec"]["template"]["spec"]["replicatedJobs"][
        0
    ]["template"]["spec"],
}
TOKENS = "jobs:node:*:0123456789abcdef\n"
FIRST_BACKOFF_S = 10


@pytest.fixture(scope="module")
def kubectl(tmp_path_factory):
    here, token = tmp_path_factory.mktemp("kubernetes"), secrets.token_hex()
    (here / "users").write_text(f"{token},admin,admin,system:masters\n")
    cluster = {"server": "https://127.0.0.1:6443", "insecure-skip-tls-verify": True}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (here / "config").write_text(json.dumps(config))
    env = {"KUBECONFIG": str(here / "config"), "HOME": str(here)}
    with named_hosts(here, ["control"]) as (host,), Servers(here, env) as servers:
        servers.ask(host, "openssl", "genrsa", "-out", "key", "2048")
        servers.start(host, "etcd", f"--data-dir={here}/etcd")
        servers.start(
            host, "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", f"--advertise-address={host.address}",
            f"--cert-dir={here}", f"--token-auth-file={here}/users", "--service-account-issuer=test",
            f"--service-account-key-file={here}/key", f"--service-account-signing-key-file={here}/key",
            "--disable-admission-plugins=ServiceAccount,TaintNodesByCondition", "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.96.0.0/24",
        )  # fmt: skip

        def run(*arguments, **more):
            return servers.ask(host, "kubectl", *arguments, **more)

        poll(lambda: run("get", "--raw=/readyz", check=False) == "ok", "the API server is ready")
        options = (f"--kubeconfig={here}/config", "--leader-elect=false", "--secure-port=0")
        controllers = ("--controllers=job,serviceaccount-token", f"--service-account-private-key-file={here}/key")
        servers.start(host, "kube-controller-manager", *options, *controllers)
        servers.start(host, "kube-scheduler", *options)
        run.shell = lambda command: servers.ask(host, "bash", "-eo", "pipefail", "-c", command)
        run.helm = lambda *arguments: servers.ask(host, helm.HELM, *arguments)
        run.host = host
        run.certificate = here / "apiserver.crt"
        yield run


def poll(condition, what):
    return until(lambda: condition() or time.sleep(0.5), what)


class Job:
    """The Job `train` in a new namespace."""

    def __init__(self, kubectl, kind, nodes, folder=None):
        self.namespace, self.nodes = f"team-{secrets.token_hex(4)}", nodes
        self.run = lambda *arguments, **more: kubectl(f"--namespace={self.namespace}", *arguments, **more)
        spec = JOBS[kind] | {"completions": nodes, "parallelism": nodes}
        job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "train"}, "spec": spec}
        self.run("create", "namespace", self.namespace)
        self.run("create", "--filename=-" if folder is None else f"--kustomize={folder}", text=json.dumps(job))

    def new_pods(self):
        """Return the pods that have not ended, once each node has one and the controller has released the others.

        It takes a node's count of failures from the latest pod that it still holds, and `end` dates pods back.
        """

        def all_there():
            assert not self.conditions()
            pods = json.loads(self.run("get", "pods", "-ojson"))["items"]
            held = [pod for pod in pods if pod["metadata"].get("finalizers")]
            return [pod["status"]["phase"] for pod in held] == ["Pending"] * self.nodes and held

        return poll(all_there, "each node has a new pod")

    def end(self, pods, code, *, ago_s=FIRST_BACKOFF_S, preempted=False):
        """Report that these pods have exited. The controller counts its back-off from that time."""
        ended = {"exitCode": code, "finishedAt": time.strftime("%FT%TZ", time.gmtime(time.time() - ago_s))}
        status = {
            "phase": "Failed" if code else "Succeeded",
            "containerStatuses": [{"name": "node", "state": {"terminated": ended}}],
            "conditions": [{"type": "DisruptionTarget", "status": "True"}] if preempted else [],
        }
        names = (pod["metadata"]["name"] for pod in pods)
        self.run("patch", "pod", *names, "--subresource=status", "--type=merge", "-p", json.dumps({"status": status}))

    def conditions(self):
        return set(self.run("get", "job/train", "-ojsonpath={.status.conditions[*].type}").split())

    def outcome(self):
        return poll(lambda: self.conditions() & {"Complete", "Failed"}, "the Job ends").pop()


@pytest.mark.parametrize("folder", ["daemon", "job"])
def test_a_folder_is_applied(kubectl, tmp_path, folder):
    copied = helm.copy_with_secrets(folder, tmp_path, TOKENS)
    assert "secret/rendezvousd-tokens created" in kubectl("apply", "--warnings-as-errors", "-k", copied)


def new_namespace(kubectl):
    name = f"test-{secrets.token_hex(4)}"
    kubectl("create", "namespace", name)
    return f"--namespace={name}"


def secret(kubectl, namespace, name):
    data = json.loads(kubectl("get", f"secret/{name}", namespace, "-ojson")).get("data", {})
    return {key: base64.b64decode(value).decode() for key, value in data.items()}


def test_kubernetes_fills_the_secret_of_a_job_set(kubectl):
    """The JobSet is left out, because this cluster lacks its definition."""
    objects = yaml.dump_all(each for each in helm.built(MANIFESTS / "jobset") if each["kind"] != "JobSet")

    def applied(namespace):
        kubectl("apply", "--warnings-as-errors", namespace, "--filename=-", text=objects)
        return poll(lambda: secret(kubectl, namespace, "train-token").get("token"), "the Secret has a token")

    namespace = new_namespace(kubectl)
    assert applied(namespace) == applied(namespace) != applied(new_namespace(kubectl))


def test_the_manuals_command_makes_the_trainers_secret(kubectl):
    (command,) = re.findall(r"^.*openssl rand .*kubectl.*$", helm.MANUAL.read_text(), re.MULTILINE)
    kubectl.shell(command)
    variables = pod_spec(JOBS["trainer"])["containers"][0]["env"]
    (source,) = filter(None, (each.get("valueFrom", {}).get("secretKeyRef") for each in variables))
    assert len(secret(kubectl, "--namespace=default", source["name"])[source["key"]].strip()) == 32


@pytest.mark.parametrize("values", ["--set=image=daemon:1", "--reuse-values"])
def test_an_upgrade_from_0_12_keeps_the_tokens_and_the_volumes(kubectl, tmp_path, values):
    releases.check_out("0.12", tmp_path)
    namespace = new_namespace(kubectl)
    kubectl.helm("install", "it", tmp_path / "deploy/helm/rendezvousd", namespace, "--set=image=daemon:1")

    def kept():
        members = json.loads(kubectl("get", "statefulset/etcd", namespace, "-ojson"))
        spec = members["spec"]
        volumes = members["metadata"]["uid"], spec["volumeClaimTemplates"], pod_spec(spec)["securityContext"]
        return secret(kubectl, namespace, "rendezvousd-tokens"), volumes

    before = kept()
    kubectl.helm("upgrade", "it", helm.CHART, namespace, values)
    certificate = secret(kubectl, namespace, "rendezvousd-etcd")
    assert "jobs covers all namespaces" in kubectl.helm("upgrade", "it", helm.CHART, namespace, values)
    assert (kept(), secret(kubectl, namespace, "rendezvousd-etcd")) == (before, certificate)


@pytest.mark.parametrize("has_certificate", [False, True])
def test_with_own_tokens_the_chart_makes_only_a_missing_certificate(kubectl, has_certificate):
    namespace = new_namespace(kubectl)
    if has_certificate:
        kubectl("create", "secret", "generic", "rendezvousd-etcd", namespace, "--from-literal=tls.crt=mine")
    kubectl.helm("install", "it", helm.CHART, namespace, "--set=image=daemon:1,tokens.secret=mine")
    assert (secret(kubectl, namespace, "rendezvousd-etcd")["tls.crt"] == "mine") == has_certificate


@pytest.mark.parametrize("values", ["backend=etcd", "backend=memory,tls.secret=tls"])
def test_the_chart_is_installed_and_an_upgrade_keeps_its_tokens(kubectl, values):
    namespace = f"daemon-{secrets.token_hex(4)}"
    kubectl("create", "namespace", namespace)
    kubectl("label", "namespace", namespace, "pod-security.kubernetes.io/warn=restricted")
    install = ("upgrade", "--install", "it", helm.CHART, f"--namespace={namespace}", f"--set=image=daemon:1,{values}")

    def tokens():
        return json.loads(kubectl("get", "secret/rendezvousd-tokens", "-ojson", f"--namespace={namespace}"))["data"]

    assert f"rendezvousd.{namespace}:29400" in kubectl.helm(*install)
    before = tokens()
    team = [{"name": name, "roles": ["node", "reader"], "jobs": f"{name}/*"} for name in ("jobs", "vision")]
    kubectl.helm(*install, f"--set-json=tokens.create={json.dumps(team)}")
    assert (tokens()["jobs"], set(tokens())) == (before["jobs"], {"tokens", "jobs", "vision"})
    objects = kubectl.helm("get", "manifest", "it", f"--namespace={namespace}")
    check = ("--dry-run=server", "--warnings-as-errors", f"--namespace={namespace}", "--filename=-")
    assert "deployment.apps/rendezvousd replaced" in kubectl("replace", *check, text=objects)


@pytest.mark.parametrize("kind", JOBS)
def test_preempted_pods_are_replaced_soon_and_a_job_has_four_attempts(kubectl, kind):
    """A back-off for the whole Job would be ten minutes after eight pods, which is longer than this test waits."""
    job = Job(kubectl, kind, NODES)
    job.end(job.new_pods(), 137, preempted=True)
    for code in (93, 91, 91, 91):
        job.end(job.new_pods(), code, ago_s=600)
    job.end(job.new_pods()[:1], 91)
    assert job.outcome() == "Failed"


@pytest.mark.parametrize("kind", JOBS)
@pytest.mark.parametrize(("code", "outcome"), [(0, "Complete"), (92, "Failed")])
def test_a_job_ends_with_its_training_although_a_pod_is_missing(kubectl, kind, code, outcome):
    job = Job(kubectl, kind, 2)
    job.end(job.new_pods()[:1], code)
    assert job.outcome() == outcome


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_jobs_of_one_name_in_two_namespaces_train_side_by_side(kubectl, jobs, tmp_path, address):
    (tmp_path / "train.py").symlink_to(WORKERS / "stand_in.py")
    (tmp_path / "tokens").write_text(TOKENS)
    with named_hosts(tmp_path, ["worker"]) as (host,), Servers(tmp_path, {}) as servers:
        with (tmp_path / "hosts").open("a") as names:
            names.write(f"{address} rendezvousd.rendezvousd\n")
        servers.start(host, "etcd", f"--data-dir={tmp_path}/etcd")
        spec = pod_spec(helm.of_kind(helm.rendered("etcd.endpoints={127.0.0.1:2379}"), "Deployment"))
        daemon = Pod(host=replace(host, address=address), spec=spec, volumes={"tokens": tmp_path})
        daemon.start(jobs)
        for job in (Job(kubectl, "job", 1), Job(kubectl, "job", 1)):
            (made,) = job.new_pods()
            metadata = made["metadata"]["labels"] | made["metadata"]["annotations"]
            pod = replace(daemon, spec=made["spec"], namespace=job.namespace, metadata=metadata)
            pod.start(jobs, PET_NNODES="1", PET_NPROC_PER_NODE="1")
            jobs.world(1, run=f"{job.namespace}/train")
        assert daemon.passes("readinessProbe", jobs)


def add_machine(kubectl, name, taints):
    room = {"cpu": "64", "memory": "64Gi", "pods": "500"}
    metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
    node = {"metadata": metadata, "spec": {"taints": taints}, "status": {"capacity": room, "allocatable": room}}
    kubectl("apply", "--filename=-", text=json.dumps({"apiVersion": "v1", "kind": "Node", **node}))


def stop_sidecar(kubectl, job, pod, folder):
    """Run the pod's sidecar with its service account, and stop it as a kubelet does after the launcher's exit."""
    (folder / "token").write_text(job.run("create", "token", pod["spec"]["serviceAccountName"]))
    shutil.copy(kubectl.certificate, folder / "ca.crt")
    env = {"NODE_NAME": pod["spec"]["nodeName"], "POD_NAMESPACE": job.namespace}
    env |= {"KUBERNETES_SERVICE_HOST": kubectl.host.address, "KUBERNETES_SERVICE_PORT": "6443"}
    command = [*kubectl.host.inside, sys.executable, MANIFESTS / "job/bad-hosts/mark_host.py", folder / "hosts", folder]
    with subprocess.Popen(command, env=os.environ | env, stderr=subprocess.PIPE, text=True) as sidecar:
        assert "waiting" in sidecar.stderr.readline()
        sidecar.terminate()
        assert sidecar.wait() == 0, sidecar.stderr.read()


@pytest.mark.parametrize(("bad", "next_host"), [("gpu9", "gpu1"), ("gpu1", "gpu2")])
def test_the_next_pod_avoids_a_bad_host_that_the_scheduler_prefers(kubectl, tmp_path, bad, next_host):
    add_machine(kubectl, "gpu1", [])
    add_machine(kubectl, "gpu2", [{"key": "far", "effect": "PreferNoSchedule"}])
    folder = shutil.copytree(MANIFESTS / "job", tmp_path / "job")
    (folder / "tokens").write_text(TOKENS)
    kustomization = folder / "kustomization.yaml"
    kustomization.write_text(kustomization.read_text().replace("# components", "components"))
    job = Job(kubectl, "job", 2, folder)

    def placed():
        selectors = ("--field-selector=status.phase=Pending", "--selector=batch.kubernetes.io/job-completion-index=0")
        pods = json.loads(job.run("get", "pods", *selectors, "-ojson"))["items"]
        return next((pod for pod in pods if "nodeName" in pod["spec"]), None)

    pod = poll(placed, "the pod has a host")
    assert pod["spec"]["nodeName"] == "gpu1"
    assert pod["spec"]["initContainers"][0]["image"] == pod["spec"]["containers"][0]["image"] != "training"
    hosts_file.update(tmp_path / "hosts", {bad: "it stays unfit"}, (), time.time())
    stop_sidecar(kubectl, job, pod, tmp_path)
    job.end([pod], 91)
    assert poll(placed, "the next pod has a host")["spec"]["nodeName"] == next_host
