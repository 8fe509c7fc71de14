"""Kubernetes and its JobSet. Except for `KUBERNETES_*`, a pod has only the variables that its manifest passes on."""

from __future__ import annotations

from collections.abc import Mapping

from rdzv.node.schedulers.scheduler import Scheduler

POD_VARIABLES = "NODE_NAME|POD_(?:NAME|NAMESPACE|IP)|KUBERNETES_.*"  # a pattern for those that describe one pod
_API_SERVER = "KUBERNETES_SERVICE_HOST"


def is_pod(environ: Mapping[str, str]) -> bool:
    return _API_SERVER in environ


def api_server(environ: Mapping[str, str]) -> str:
    """Return the address of the cluster's API server. Empty: this process runs in no pod, or has unset it."""
    return environ.get(_API_SERVER, "")


def node_name(environ: Mapping[str, str]) -> str:
    """Return the name of the machine that runs this pod. Empty: this is no pod, or its manifest lacks `NODE_NAME`."""
    return environ.get("NODE_NAME", "") if is_pod(environ) else ""


def _jobset(environ: Mapping[str, str]) -> tuple[str, str]:
    """Return the name of the JobSet and its restart count. The count is in an annotation, and manifests pass it on
    under this name."""
    names = (environ.get("POD_NAMESPACE", ""), environ.get("JOBSET_NAME", ""))
    job = "/".join(name for name in names if name) if names[1] else ""
    return job, environ.get("JOBSET_RESTART_ATTEMPT", "")


SCHEDULER = Scheduler(read_job=_jobset, own_variables="JOBSET_.*")
