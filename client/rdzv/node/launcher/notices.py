"""Notice that this host is about to be taken away (--drain-notices). Each source is asked as its own tools do:

aws    EC2's instance metadata: a spot instance is interrupted two minutes later
gcp    Compute Engine's metadata server: a preemptible instance is stopped 30 seconds later, and an instance with
       GPUs is stopped for the maintenance of its host an hour later
slurm  the state of the node: an administrator or a health check drains it, or expects it to fail
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import urllib.request
from collections.abc import Callable, Mapping
from http.client import HTTPException
from urllib.error import HTTPError

from rdzv.net.run_blocking import run_blocking
from rdzv.node.schedulers import slurm

ASK_S = {"aws": 5.0, "gcp": 5.0, "slurm": 60.0}  # between two questions. All nodes ask the same server of Slurm
REPLY_S = 2.0
FAILURES_QUIET = 2  # in a row, without a warning: the server may be busy
# The variables are those of the providers' own tools.
AWS = ("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://169.254.169.254")
GCP = ("GCE_METADATA_HOST", "169.254.169.254")
AWS_SPOT = "AWS interrupts this spot instance"
GCP_SPOT = "Google Cloud preempts this instance"
NOTICE_S = {AWS_SPOT: 120 - ASK_S["aws"], GCP_SPOT: 30 - ASK_S["gcp"]}  # that are surely left when a notice is read
AWS_NO_V1 = "AWS_EC2_METADATA_V1_DISABLED"
NO_TOKEN = "the metadata service sends no token; for a container, set the instance's HttpPutResponseHopLimit to 2"


async def notice(
    source: str, environ: Mapping[str, str] | None = None, warn: Callable[[str], None] = lambda _: None
) -> str:
    """Return the reason when this host is about to be taken away. Warns once for each series of failures."""
    environ = os.environ if environ is None else environ
    ask, failures = SOURCES[source], 0
    while True:
        try:
            if reason := await run_blocking(lambda: ask(environ), within_s=2 * slurm.SCONTROL_S):
                return reason
            failures = 0
        except (OSError, ValueError, HTTPException, subprocess.SubprocessError) as error:
            failures += 1
            if failures == FAILURES_QUIET + 1:
                warn(f"--drain-notices={source}: notices cannot be read: {str(error) or 'no reply in time'}")
        await asyncio.sleep(ASK_S[source])


def _aws(environ: Mapping[str, str]) -> str:
    base, headers = environ.get(*AWS).rstrip("/"), {}
    try:
        lifetime = {"X-aws-ec2-metadata-token-ttl-seconds": "60"}
        headers["X-aws-ec2-metadata-token"] = _fetch(f"{base}/latest/api/token", lifetime, method="PUT")
    except OSError as error:  # with a hop limit of 1 the reply does not reach a container; IMDSv1 needs no token
        if environ.get(AWS_NO_V1, "").lower() == "true":
            raise OSError(NO_TOKEN) from error
    try:
        _fetch(f"{base}/latest/meta-data/spot/instance-action", headers)
    except HTTPError as error:
        if error.code == 404:  # nothing is planned
            return ""
        if error.code == 401 and not headers:
            raise OSError(NO_TOKEN) from error
        raise
    return AWS_SPOT


def _gcp(environ: Mapping[str, str]) -> str:
    base, headers = f"http://{environ.get(*GCP)}/computeMetadata/v1/instance", {"Metadata-Flavor": "Google"}
    if _fetch(f"{base}/preempted", headers).strip() == "TRUE":
        return GCP_SPOT
    try:
        event = _fetch(f"{base}/maintenance-event", headers).strip()
    except HTTPError as error:
        if error.code == 404:  # a proxy of the server may not have this key
            return ""
        raise
    # Workers survive the other event, a live migration.
    return "Google Cloud stops this instance for host maintenance" if event == "TERMINATE_ON_HOST_MAINTENANCE" else ""


def _fetch(url: str, headers: Mapping[str, str], method: str = "GET") -> str:
    """Return the reply. No proxy is asked. Raises OSError."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    request = urllib.request.Request(url, headers=dict(headers), method=method)
    try:
        with opener.open(request, timeout=REPLY_S) as reply:
            return str(reply.read(1000), errors="replace")
    except HTTPError as error:
        error.close()  # it holds the connection
        raise


SOURCES: dict[str, Callable[[Mapping[str, str]], str]] = {"aws": _aws, "gcp": _gcp, "slurm": slurm.drain_reason}
