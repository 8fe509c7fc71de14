"""The launcher's part in the record that its daemon leaves of the job."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping
from functools import partial

from rdzv.compat.swallowed import suppress
from rdzv.net.endpoints import ENDPOINT_VARIABLES
from rdzv.net.run_blocking import run_blocking
from rdzv.node.cli.node_options import NodeOptions
from rendezvousd.common.job_records import JobRecords
from rendezvousd.common.redaction import command_secrets, command_text, secret_values
from rendezvousd.common.text import one_line

SCRIPT_VARIABLE = "RENDEZVOUSD_HOST_SCRIPT"  # a search for the script's processes must not find the daemon
SECRET_VARIABLE = "RDZV_SCRIPT_SECRET"  # with a number. The daemon knows secrets by such names
SCRIPT_CHARS = 2000
LOOK_S = 0.2  # for the record; with the daemon's last write, this stays below a second


def script_text(options: NodeOptions) -> str:
    """Return the script with its arguments, without secrets."""
    return one_line(command_text(options.entry_words, secret_values(os.environ)))[:SCRIPT_CHARS]


def daemon_environ(options: NodeOptions) -> dict[str, str]:
    """Return the environment of a hosted daemon. It has the script, and the secrets that its errors may repeat."""
    secrets = enumerate(command_secrets(options.entry_words))
    numbered = {f"{SECRET_VARIABLE}_{number}": secret[:SCRIPT_CHARS] for number, secret in secrets}
    return {**os.environ, **numbered, SCRIPT_VARIABLE: script_text(options)}


async def why_line(run_id: str, job_uid: str, environ: Mapping[str, str]) -> str:
    """Return the line with the command that explains this job from its record. Empty: it has left none."""
    with suppress(TimeoutError):
        if await run_blocking(partial(JobRecords(environ).has_final, run_id, job_uid), within_s=LOOK_S):
            unset = "".join(f"{name}= " for name in ENDPOINT_VARIABLES if environ.get(name))
            name = "-- " * run_id.startswith("-") + one_line(shlex.quote(run_id))
            return f"to see this again: {unset}rdzvctl why {name}"
    return ""
