"""The launcher's part in the record that its daemon leaves of the job."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping
from functools import partial

from rdzv.compat.swallowed import suppress
from rdzv.net.endpoints import ENDPOINT_VARIABLES
from rdzv.net.run_blocking import run_blocking
from rdzv.node.cli.options import Options
from rendezvousd.common.job_records import JobRecords
from rendezvousd.common.redaction import command_text, secret_values
from rendezvousd.common.text import one_line

SCRIPT_VARIABLE = "RENDEZVOUSD_HOST_SCRIPT"  # a search for the script's processes must not find the daemon
SCRIPT_CHARS = 2000
LOOK_S = 0.2  # for the record; with the daemon's last write, this stays below a second


def script_text(options: Options) -> str:
    """Return the script with its arguments, without secrets."""
    words = [*["-m"] * options.module, options.training_script, *options.training_script_args]
    return one_line(command_text(words, secret_values(os.environ)))[:SCRIPT_CHARS] if options.training_script else ""


async def why_command(run_id: str, job_uid: str, environ: Mapping[str, str]) -> str:
    """Return the command that explains this job from its record. Empty: it has left none."""
    with suppress(TimeoutError):
        if await run_blocking(partial(JobRecords(environ).has_final, run_id, job_uid), within_s=LOOK_S):
            unset = "".join(f"{name}= " for name in ENDPOINT_VARIABLES if environ.get(name))
            return f"{unset}rdzvctl why {'-- ' * run_id.startswith('-')}{one_line(shlex.quote(run_id))}"
    return ""
