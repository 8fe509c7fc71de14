"""The manifests in deploy/kubernetes are valid, and agree with each other and with the launcher."""

from __future__ import annotations

import base64
import copy
import json
import os
import subprocess
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml  # type: ignore[import-untyped]

from rendezvousd.common.exit_codes import BAD_NUMBERS, DO_NOT_RUN_AGAIN, DRAINED, USAGE
from rendezvousd.common.token_lines import parse
from tests.support import helm, needs
from tests.support.e2e.pods import MANIFESTS, manifest, pod_spec
from tests.support.paths import ROOT

SCHEMAS = ROOT / "tests/support/schemas"
FOLDERS = sorted(path.parent for path in MANIFESTS.glob("*/kustomization.yaml"))
OF_KUSTOMIZE = ("kustomization.yaml", "names.yaml")
OBJECTS = [
    pytest.param(each, id=f"{path.parent.name}/{path.stem} {each['kind']}")
    for path in sorted(MANIFESTS.glob("*/*.yaml"))
    if path.name not in OF_KUSTOMIZE
    for each in yaml.safe_load_all(path.read_text())
]
JOBS = (("job/job.yaml", "Job"), ("jobset/jobset.yaml", "JobSet"), ("trainer/runtime.yaml", "ClusterTrainingRuntime"))


def problems(manifest: dict[str, Any]) -> list[str]:
    """Return what the API server would refuse."""
    if manifest["kind"] == "ServiceAccount":  # ours have only metadata, as a Namespace has
        manifest = manifest | {"kind": "Namespace"}
    kind = f"{manifest['apiVersion']} {manifest['kind']}"
    for path in SCHEMAS.glob("*.json"):
        schemas = json.loads(path.read_text())
        if kind in schemas["kinds"]:
            schema = {**schemas["kinds"][kind], "definitions": schemas["definitions"]}
            return [error.message for error in jsonschema.Draft7Validator(schema).iter_errors(manifest)]
    return [f"no schema for {kind}"]


@pytest.mark.parametrize("each", OBJECTS)
def test_the_api_server_accepts_a_manifest(each: dict[str, Any]) -> None:
    assert problems(each) == []


@pytest.mark.parametrize(("path", "kind"), JOBS)
def test_a_wrong_field_of_a_pod_is_found(path: str, kind: str) -> None:
    """The schemas reach down to the containers."""
    wrong = copy.deepcopy(manifest(path, kind))
    pod_spec(wrong)["containers"][0]["comand"] = ["rdzvrun"]
    assert any("comand" in problem for problem in problems(wrong))


@pytest.mark.parametrize("folder", FOLDERS, ids=lambda folder: folder.name)
def test_a_kustomization_has_all_manifests_of_its_folder(folder: Path) -> None:
    kustomization = yaml.safe_load((folder / "kustomization.yaml").read_text())
    assert sorted(kustomization["resources"]) == sorted(
        path.name for path in folder.glob("*.yaml") if path.name not in OF_KUSTOMIZE
    )


@pytest.mark.system(needs.program("kubectl"))
@pytest.mark.parametrize("folder", FOLDERS, ids=lambda folder: folder.name)
def test_kustomize_builds_a_folder(folder: Path, tmp_path: Path) -> None:
    made = helm.built(helm.copy_with_secrets(folder.name, tmp_path, "jobs:node:default/*:0123456789abcdef\n"))
    assert [problems(each) for each in made] == [[]] * len(made)
    assert "image: training\n" not in yaml.dump(made), "images of other registries replace the names in the manifests"


@pytest.mark.parametrize("each", OBJECTS)
def test_no_manifest_has_the_value_of_a_secret(each: dict[str, Any]) -> None:
    assert not each.keys() & {"data", "stringData"}


@pytest.mark.system(needs.program("kubectl"))
def test_a_renamed_job_set_finds_its_secret(tmp_path: Path) -> None:
    helm.copy_with_secrets("jobset", tmp_path, "")
    (tmp_path / "kustomization.yaml").write_text("resources: [jobset]\nnamePrefix: my-\n")
    account, secret, job_set = helm.built(tmp_path)
    assert secret["metadata"]["annotations"] == {"kubernetes.io/service-account.name": account["metadata"]["name"]}
    source = pod_spec(job_set)["initContainers"][0]["env"][0]["valueFrom"]["secretKeyRef"]
    assert source["name"] == secret["metadata"]["name"] == "my-train-token"


@pytest.mark.system(needs.program("kubectl"))
@pytest.mark.parametrize(("folder", "kind"), [("jobset", "JobSet"), ("trainer", "ClusterTrainingRuntime")])
def test_one_setting_sends_a_job_to_the_clusters_daemon(folder: str, kind: str, tmp_path: Path) -> None:
    objects = helm.at_cluster_daemon(folder, tmp_path)
    made = helm.of_kind(objects, kind)
    assert problems(made) == []
    values = {each["name"]: each.get("value") for each in pod_spec(made)["containers"][0]["env"]}
    of_job = pod_spec(manifest("job/job.yaml", "Job"))["containers"][0]["env"]
    assert {"name": "PET_RDZV_ENDPOINT", "value": values["PET_RDZV_ENDPOINT"]} in of_job
    assert "RENDEZVOUSD_TOKEN" not in values, "it would override the file"
    assert list(values).index("JOBSET_UID") < list(values).index("PET_RDZV_CONF"), "a variable sees only earlier ones"
    assert values["PET_RDZV_CONF"].startswith("submission=$(JOBSET_UID),")
    assert {"name": "tokens", "secret": {"secretName": "rendezvousd-tokens"}} in pod_spec(made)["volumes"]
    assert "secretKeyRef" not in str(made), "the job needs no other Secret"
    assert "Secret" not in [each["kind"] for each in objects]


@pytest.mark.system(helm.MISSING)
def test_the_daemons_manifests_are_made_from_the_chart(tmp_path: Path) -> None:
    env = os.environ | {"PATH": f"{os.path.dirname(helm.HELM)}:{os.environ['PATH']}"}
    subprocess.run([helm.CHART.with_name("render.sh"), tmp_path], env=env, check=True)
    for name in ("etcd.yaml", "rendezvousd.yaml"):
        assert (MANIFESTS / "daemon" / name).read_text() == (tmp_path / name).read_text(), "run `.ci/run manifests`"


@pytest.mark.system(helm.MISSING)
@pytest.mark.parametrize(
    ("values", "kinds"),
    [
        (["tls.secret=1234x", "etcd.storageClass=fast"], {"StatefulSet", "PodDisruptionBudget", "Secret"}),
        (["backend=memory", "extraArgs={--join-timeout=1h}", "imagePullSecrets[0].name=pull"], {"Secret"}),
        (["etcd.endpoints={a:2379,b:2379}", "tokens.secret=mine"], {"PodDisruptionBudget"}),
        (["tokens.secret=mine"], {"StatefulSet", "PodDisruptionBudget"}),  # each run would make another certificate
    ],
)
def test_the_chart_makes_valid_objects(values: list[str], kinds: set[str]) -> None:
    made = helm.rendered(*values)
    assert {each["kind"] for each in made} == {"Deployment", "Service", "NetworkPolicy", *kinds}
    assert [problems(each) for each in made] == [[]] * len(made)


@pytest.mark.system(helm.MISSING)
@pytest.mark.parametrize(
    ("prefix", "placed", "other"), [("", "Deployment", "StatefulSet"), ("etcd.", "StatefulSet", "Deployment")]
)
def test_the_daemons_and_etcd_each_choose_their_nodes(prefix: str, placed: str, other: str) -> None:
    term = "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0]"
    values = ["nodeSelector.pool=steady", "tolerations[0].key=system", "tolerations[0].operator=Exists"]
    values += [f"{term}.matchExpressions[0].key=spot", f"{term}.matchExpressions[0].operator=DoesNotExist"]
    made = helm.rendered(*(prefix + value for value in values))
    pods = {kind: helm.of_kind(made, kind)["spec"]["template"]["spec"] for kind in (placed, other)}
    assert pods[placed]["nodeSelector"] == {"pool": "steady"}
    assert pods[placed]["tolerations"] == [{"key": "system", "operator": "Exists"}]
    assert "nodeAffinity" in pods[placed]["affinity"]
    assert not pods[other].keys() & {"nodeSelector", "tolerations", "affinity"}
    assert problems(helm.of_kind(made, placed)) == []


@pytest.mark.system(helm.MISSING)
@pytest.mark.parametrize(("value", "uid"), [("1000680000", 1000680000), ("", None), ("null", 65532)])
def test_the_daemons_and_etcd_get_the_priority_and_the_user(value: str, uid: int | None) -> None:
    made = helm.rendered("priorityClassName=services", f"runAsUser={value}")
    for kind in ("Deployment", "StatefulSet"):
        spec = pod_spec(helm.of_kind(made, kind))
        assert (spec["priorityClassName"], spec["securityContext"]["runAsNonRoot"]) == ("services", True)
        assert [spec["securityContext"].get(key) for key in ("runAsUser", "runAsGroup", "fsGroup")] == [uid] * 3


@pytest.mark.system(helm.MISSING)
def test_the_token_for_jobs_covers_one_namespace() -> None:
    text = base64.b64decode(helm.of_kind(helm.rendered("backend=memory"), "Secret")["data"]["tokens"]).decode()
    assert [token.jobs for token in parse(text) if "node" in token.roles] == ["default/*"]


@pytest.mark.system(helm.MISSING)
@pytest.mark.parametrize(("value", "ports"), [("false", []), ("true", [[{"port": 29400}]])])
def test_a_value_opens_the_port_of_launchers_to_pods_with_the_hosts_network(value: str, ports: list[Any]) -> None:
    made = helm.rendered("backend=memory", f"networkPolicy.allowHostNetwork={value}")
    rules = helm.of_kind(made, "NetworkPolicy")["spec"]["ingress"]
    assert [rule["ports"] for rule in rules if "from" not in rule] == ports


@pytest.mark.system(helm.MISSING)
def test_the_service_monitor_has_the_secret_of_a_reader() -> None:
    made = helm.rendered("backend=memory", "serviceMonitor.enabled=true")
    monitor, service = helm.of_kind(made, "ServiceMonitor")["spec"], helm.of_kind(made, "Service")
    assert monitor["selector"]["matchLabels"] == service["metadata"]["labels"]
    data = {key: base64.b64decode(value).decode() for key, value in helm.of_kind(made, "Secret")["data"].items()}
    secret = data[monitor["endpoints"][0]["authorization"]["credentials"]["key"]]
    assert [token.roles for token in parse(data["tokens"]) if token.secret == secret] == [{"reader"}]


@pytest.mark.system(helm.MISSING)
@pytest.mark.parametrize(
    ("values", "error"),
    [
        (["image="], "set image to your build"),
        (["backend=folder"], "backend"),
        (["runAsUser=0"], "runAsUser"),
        (["tls.secretName=x"], "secretName"),
        (["backend=memory", "etcd.endpoints={a:2379}"], "etcd.endpoints needs backend=etcd"),
        (["serviceMonitor.enabled=true", "serviceMonitor.tokenKey=x"], "tokens.create has no token x"),
    ],
)
def test_the_chart_refuses_wrong_values(values: list[str], error: str) -> None:
    with pytest.raises(subprocess.CalledProcessError) as failed:
        helm.rendered(*values)
    assert error in failed.value.stderr


def _job_spec(node: Any) -> dict[str, Any]:
    """Return the specification of the Job that an object is or makes."""
    children = node.values() if isinstance(node, dict) else node if isinstance(node, list) else ()
    if isinstance(node, dict) and "podFailurePolicy" in node:
        return node
    return next((found for child in children if (found := _job_spec(child))), {})


@pytest.mark.parametrize(("path", "kind"), JOBS)
def test_exit_codes_decide_whether_a_pod_is_replaced(path: str, kind: str) -> None:
    rules = _job_spec(manifest(path, kind))["podFailurePolicy"]["rules"]
    codes = {rule["action"]: rule["onExitCodes"]["values"] for rule in rules if "onExitCodes" in rule}
    assert codes == {"Ignore": [DRAINED], "FailJob": [USAGE, DO_NOT_RUN_AGAIN, BAD_NUMBERS]}


@pytest.mark.parametrize(("path", "kind"), JOBS)
def test_a_deleted_pod_has_the_time_that_its_launcher_needs(path: str, kind: str) -> None:
    spec = pod_spec(manifest(path, kind))
    values = {each["name"]: each.get("value", "") for each in spec["containers"][0]["env"]}
    shutdown_timeout_s = 30
    assert spec["terminationGracePeriodSeconds"] >= int(values["PET_DRAIN_GRACE"]) + shutdown_timeout_s
