"""Whether a daemon at `localhost` is meant for other hosts too.

Launch scripts for torchrun often give the first node `localhost` or no endpoint, and the others its address. torchrun
listens on all addresses. A hosted daemon does so only if there is a sign of other hosts, or a token that protects it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence

from rdzv.net import credentials
from rdzv.net.endpoints import Endpoint, is_loopback

# The number of hosts of an allocation: Slurm, Torque, Grid Engine, Flux, Cobalt, SkyPilot and AWS Batch.
_COUNTS = (
    *("SLURM_JOB_NUM_NODES", "SLURM_NNODES", "SLURM_STEP_NUM_NODES", "SLURM_HET_SIZE", "PBS_NUM_NODES", "NHOSTS"),
    *("FLUX_JOB_NNODES", "COBALT_JOBSIZE", "SKYPILOT_NUM_NODES", "AWS_BATCH_JOB_NUM_NODES"),
)
_HOST_FILES = ("PBS_NODEFILE", "OAR_NODEFILE")  # with one line for each slot


def opens(endpoints: Sequence[Endpoint], local_addr: str | None, environ: Mapping[str, str]) -> bool:
    """Return whether a daemon that this node hosts at a loopback endpoint listens on all addresses."""
    if len(endpoints) != 1 or not is_loopback(endpoints[0].host):
        return False
    if local_addr is not None:
        return not is_loopback(local_addr)
    return credentials.is_given(environ) or _has_several_hosts(environ)


def _has_several_hosts(environ: Mapping[str, str]) -> bool:
    if any(environ.get(name, "").isdecimal() and int(environ[name]) > 1 for name in _COUNTS):
        return True
    hosts = set(environ.get("LSB_MCPU_HOSTS", "").split()[::2])  # LSF: each host, and its slots
    for path in filter(None, map(environ.get, _HOST_FILES)):
        with contextlib.suppress(OSError), open(path, errors="replace") as file:
            hosts |= set(file.read().split())
    return len(hosts) > 1
