"""Pods of the manifests in deploy/, as processes on the named hosts of a test.

A pod's command runs with its environment, as the kubelet makes it: with values from the pod's metadata, and and $(NAME)
is replaced. A volume is a directory of the test, whose path replaces the mount path in commands and variables.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

from rendezvousd.common.addresses import format_endpoint
from tests.support.e2e.harness import RDZVRUN, JobHarness, LauncherProcess
from tests.support.e2e.named_hosts import NamedHost
from tests.support.etcd import binary
from tests.support.paths import ROOT

MANIFESTS = ROOT / "deploy/kubernetes"
_GET = "import sys, urllib.request as r; print(r.urlopen(sys.argv[1], timeout=10).status)"


def manifest(path: str, kind: str) -> dict[str, Any]:
    """Return the object of this kind in a file."""
    (found,) = [each for each in yaml.safe_load_all((MANIFESTS / path).read_text()) if each["kind"] == kind]
    return dict(found)


def pod_spec(node: Any) -> dict[str, Any]:
    """Return the specification of the pods that an object makes."""
    return next(_with_containers(node))


def _with_containers(node: Any) -> Iterator[dict[str, Any]]:
    if isinstance(node, dict) and "containers" in node:
        yield node
    children = node.values() if isinstance(node, dict) else node if isinstance(node, list) else ()
    for child in children:
        yield from _with_containers(child)


@dataclass(frozen=True, kw_only=True)
class Pod:
    """A pod with one container. `metadata`: its labels and annotations. `volumes`: a directory for each volume."""

    host: NamedHost
    spec: Mapping[str, Any]
    namespace: str = "default"
    metadata: Mapping[str, str] = field(default_factory=dict)
    volumes: Mapping[str, Path] = field(default_factory=dict)

    @property
    def container(self) -> Mapping[str, Any]:
        (only,) = self.spec["containers"]
        return dict(only)

    def environment(self) -> dict[str, str]:
        """Return the variables of the container."""
        found: dict[str, str] = {}
        for variable in self.container.get("env", ()):
            source = variable.get("valueFrom")
            value = self._field(source["fieldRef"]["fieldPath"]) if source else variable["value"]
            found[variable["name"]] = self._expand(value, found)
        return found

    def command(self) -> list[str]:
        """Return the command of the container."""
        environment = self.environment()
        return [self._expand(word, environment) for word in self.container["command"]]

    def start(self, jobs: JobHarness, **more: str) -> LauncherProcess:
        """Start the container in the test's directory. `more`: variables that the cluster, or an overlay, sets."""
        return self.execute(jobs, *self.command(), **more)

    def execute(self, jobs: JobHarness, *command: str, **more: str) -> LauncherProcess:
        """Start another command in the container, like `kubectl exec`."""
        programs = f"{RDZVRUN.parent}:{binary().parent}:{os.environ['PATH']}"
        return jobs.start(
            self.host.name,
            *self.host.inside,
            *command,
            env={"PATH": programs, **self.environment(), **more},
            directory=jobs.directory,
        )

    def passes(self, probe: str, jobs: JobHarness) -> bool:
        """Return whether an HTTP probe of the container succeeds."""
        get = self.container[probe]["httpGet"]
        port = next(each["containerPort"] for each in self.container["ports"] if each["name"] == get["port"])
        url = f"http://{format_endpoint(self.host.address, port)}{get['path']}"
        return self.execute(jobs, sys.executable, "-c", _GET, url).ends() == 0

    def _field(self, path: str) -> str:
        if in_brackets := re.fullmatch(r"metadata\.(?:labels|annotations)\['(.+)'\]", path):
            return self.metadata[in_brackets[1]]
        return {
            "metadata.name": self.host.name,
            "metadata.namespace": self.namespace,
            "spec.nodeName": f"machine-of-{self.host.name}",
            "status.podIP": self.host.address,
        }[path]

    def _expand(self, text: str, environment: Mapping[str, str]) -> str:
        text = re.sub(r"\$\((\w+)\)", lambda name: environment[name[1]], text)
        for mount in self.container.get("volumeMounts", ()):
            if mount["name"] in self.volumes:
                text = text.replace(mount["mountPath"], str(self.volumes[mount["name"]]))
        return text
