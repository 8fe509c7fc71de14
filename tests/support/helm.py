"""The daemon's Helm chart, and the manifests as kustomize builds them. `.ci/run system` installs Helm."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

from tests.support.paths import ROOT

CHART = ROOT / "deploy/helm/rendezvousd"
HELM = shutil.which(ROOT / "build/helm/bin/helm") or shutil.which("helm") or ""
MISSING = "" if HELM else "Helm is not installed: .ci/run system"


def rendered(*values: str) -> list[dict[str, Any]]:
    """Return the objects of a release in the namespace `rendezvousd`. Raises CalledProcessError."""
    command = [HELM, "template", "release", str(CHART), "--namespace=rendezvousd", "--kube-version=1.31.0"]
    command += [f"--set={value}" for value in ("image=registry.example.com/rendezvousd:1", *values)]
    text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return list(filter(None, yaml.safe_load_all(text)))


def at_cluster_daemon(folder: str, directory: Path) -> list[dict[str, Any]]:
    """Return the objects of a folder of deploy/kubernetes, with its component `cluster-daemon` uncommented."""
    copied = Path(shutil.copytree(ROOT / "deploy/kubernetes" / folder, directory / folder))
    kustomization = copied / "kustomization.yaml"
    kustomization.write_text(kustomization.read_text().replace("# components", "components"))
    return list(yaml.safe_load_all(subprocess.check_output(["kubectl", "kustomize", copied], text=True)))


def of_kind(objects: list[dict[str, Any]], kind: str) -> dict[str, Any]:
    """Return the only object of this kind."""
    (found,) = [each for each in objects if each["kind"] == kind]
    return found
