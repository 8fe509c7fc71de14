"""The daemon's Helm chart, and the manifests as kustomize builds them. `.ci/run system` installs Helm."""

from __future__ import annotations

import base64
import re
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

from tests.support.paths import ROOT

CHART = ROOT / "deploy/helm/rendezvousd"
MANUAL = ROOT / "docs/clusters/kubernetes.md"
HELM = shutil.which(ROOT / "build/helm/bin/helm") or shutil.which("helm") or ""
MISSING = "" if HELM else "Helm is not installed: .ci/run system"


def rendered(*values: str, chart: Path = CHART) -> list[dict[str, Any]]:
    """Return the objects of a release in the namespace `rendezvousd`. Raises CalledProcessError."""
    command = [HELM, "template", "release", str(chart), "--namespace=rendezvousd", "--kube-version=1.31.0"]
    command += [f"--set={value}" for value in ("image=registry.example.com/rendezvousd:1", *values)]
    text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return list(filter(None, yaml.safe_load_all(text)))


def copy_with_secrets(folder: str, directory: Path, tokens: str) -> Path:
    """Return a copy of a folder of deploy/kubernetes, with the files that the manual makes for it."""
    copied = Path(shutil.copytree(ROOT / "deploy/kubernetes" / folder, directory / folder))
    (copied / "tokens").write_text(tokens)
    if folder == "daemon":
        (command,) = re.findall(r"^openssl req [^`]*?CA:FALSE$", MANUAL.read_text(), re.MULTILINE)
        subprocess.run(["sh", "-c", command], cwd=copied, check=True, capture_output=True)
    return copied


def built(folder: Path) -> list[dict[str, Any]]:
    """Return the objects that kustomize makes of a folder."""
    return list(yaml.safe_load_all(subprocess.check_output(["kubectl", "kustomize", folder], text=True)))


def at_cluster_daemon(folder: str, directory: Path) -> list[dict[str, Any]]:
    """Return the objects of a folder of deploy/kubernetes, with its component `cluster-daemon` uncommented."""
    copied = Path(shutil.copytree(ROOT / "deploy/kubernetes" / folder, directory / folder))
    kustomization = copied / "kustomization.yaml"
    kustomization.write_text(kustomization.read_text().replace("# components", "components"))
    return built(copied)


def secret_volumes(spec: dict[str, Any], objects: list[dict[str, Any]], directory: Path) -> dict[str, Path]:
    """Write the Secrets of `objects` that a pod mounts below `directory`, and return the folder of each volume."""
    secrets = {each["metadata"]["name"]: each["data"] for each in objects if each["kind"] == "Secret"}
    folders = {}
    for volume in spec.get("volumes", ()):
        if data := secrets.get(volume.get("secret", {}).get("secretName")):
            folder = folders[volume["name"]] = Path(tempfile.mkdtemp(prefix=volume["name"], dir=directory))
            for key, value in data.items():
                (folder / key).write_bytes(base64.b64decode(value))
    return folders


def with_only(container: dict[str, Any], secret: str = "") -> dict[str, Any]:
    """Return the specification of a pod with only this container. `secret`: the value of variables from a Secret."""
    env = [
        {"name": each["name"], "value": secret} if "secretKeyRef" in each.get("valueFrom", ()) else each
        for each in container["env"]
    ]
    return {"containers": [container | {"env": env}]}


def of_kind(objects: list[dict[str, Any]], kind: str) -> dict[str, Any]:
    """Return the only object of this kind."""
    (found,) = [each for each in objects if each["kind"] == kind]
    return found
