"""A launcher that a worker starts runs its own job. It must not use the variables and the token of the outer job."""

from __future__ import annotations

import contextlib
import os
import zlib
from collections.abc import Mapping, MutableMapping
from typing import TYPE_CHECKING

from rdzv.net import credentials
from rdzv.node.cli.arguments import UsageError
from rendezvousd.common.token_lines import WORKER

if TYPE_CHECKING:
    from rdzv.node.cli.options import Options

# Checksums of the variables below, as a worker got them. A variable that the worker has changed since is meant for the
# inner launcher.
INHERITED = "RENDEZVOUSD_INHERITED"
# Each group is kept or removed as a whole.
_OF_JOB = (
    ("MASTER_ADDR", "MASTER_PORT"),
    ("PET_MASTER_ADDR", "PET_MASTER_PORT"),
    ("PET_RDZV_ENDPOINT",),
    ("PET_RDZV_ID",),
    ("PET_RDZV_CONF",),
    ("PET_NNODES",),
    ("PET_NODE_RANK",),
    ("PET_HOST_DAEMON",),
    ("PET_OUTCOME_FILE",),
    ("TORCHELASTIC_HEALTH_CHECK_PORT",),
)


def marked(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a worker, with the checksums of its job's variables."""
    sums = (_checksum(group, environ) for group in _OF_JOB if any(name in environ for name in group))
    return {**environ, INHERITED: ",".join(sums)}


def leave_outer_job(environ: MutableMapping[str, str]) -> str:
    """Remove the variables and the token of the job whose worker has started this process. Return the run id of that
    job. Empty: there is none."""
    if not environ.get("RENDEZVOUSD_ROUND_UID"):
        return ""
    inherited = environ.pop(INHERITED, "").split(",")
    names = [name for group in _OF_JOB if _checksum(group, environ) in inherited for name in group]
    for name in (credentials.TOKEN, credentials.TOKEN_FILE):
        with contextlib.suppress(credentials.CredentialsError):  # the first connection reports it
            if credentials.token({name: environ.get(name, "")}).startswith(f"{WORKER}."):
                names.append(name)
    for name in names:
        environ.pop(name, None)
    return environ.get("RENDEZVOUSD_RUN_ID", "")


def check_own_job(options: Options, outer: str, environ: Mapping[str, str]) -> None:
    """Raises UsageError if these options would join the outer job, which would wait for this node's parent."""
    # One daemon may have several names, so only the ports are compared.
    ports = {text.rpartition(":")[2] for text in environ.get("RENDEZVOUSD_ENDPOINT", "").split(",")}
    is_same = any(str(it.port) in ports for it in options.endpoints)
    is_same = is_same or str(options.arbiter) == environ.get("RENDEZVOUSD_ENDPOINT")
    if outer and options.run_id in ("", outer) and is_same:
        raise UsageError(
            f"this launcher is nested in a worker of job {outer!r}, and would join that job: "
            "give it --standalone, another --rdzv-id or another port"
        )


def _checksum(names: tuple[str, ...], environ: Mapping[str, str]) -> str:
    text = "\0".join(f"{name}={environ.get(name)}" for name in names)
    return f"{zlib.crc32(os.fsencode(text)):08x}"
