"""The round of a worker process, read from the environment that its launcher has set."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass

ENDPOINT = "RENDEZVOUSD_ENDPOINT"
RUN_ID = "RENDEZVOUSD_RUN_ID"
JOB_UID = "RENDEZVOUSD_JOB_UID"
ROUND = "RENDEZVOUSD_ROUND"
ROUND_UID = "RENDEZVOUSD_ROUND_UID"
STORE_GENERATION = "RENDEZVOUSD_STORE_GENERATION"
REHEARSAL = "RENDEZVOUSD_REHEARSAL"  # private; see rdzv.rehearsal.records
RESCUE_JOB = "RENDEZVOUSD_RESCUE_JOB"  # private; see ActiveRescues.describe in rdzv.rescue.node.active
# A worker that is started without a round lacks these until it has reached `rdzv.rounds()`.
OF_ROUND = frozenset(
    {
        *("RANK", "WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE", "ROLE_RANK", "ROLE_WORLD_SIZE"),
        *("CROSS_RANK", "CROSS_SIZE", "MASTER_ADDR", "MASTER_PORT", ROUND, ROUND_UID, STORE_GENERATION),
    }
)


class StateLostError(Exception):
    """No worker has the newest state of the training. It does not derive from RuntimeError, because a RuntimeError of
    one worker can follow from the end of another one. This error ends all workers."""


class NotAWorkerError(RuntimeError):
    """This process was not started by rdzvrun, so a variable is missing from its environment."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Round:
    """One round of a job: a set of workers with ranks."""

    number: int  # grows with each round, also after a restart of the daemon
    uid: str  # unique to this round
    restart_count: int  # restarts that the job has used, as in TORCHELASTIC_RESTART_COUNT
    max_restarts: int
    run_id: str
    job_uid: str  # changes when the run id is submitted again


def current_round(environ: Mapping[str, str] | None = None) -> Round:
    """Return the round of this worker. `environ` stands for `os.environ`. Raises NotAWorkerError."""
    environ = os.environ if environ is None else environ
    return Round(
        number=_number(environ, ROUND),
        uid=required(environ, ROUND_UID),
        restart_count=_number(environ, "TORCHELASTIC_RESTART_COUNT"),
        max_restarts=_number(environ, "TORCHELASTIC_MAX_RESTARTS"),
        run_id=required(environ, RUN_ID),
        job_uid=required(environ, JOB_UID),
    )


def required(environ: Mapping[str, str], name: str, option: str = "") -> str:
    """Return the variable's value. Raises NotAWorkerError if it is missing or empty; the text names `option` as an
    alternative."""
    value = environ.get(name)
    if not value:
        instead = f", or pass {option}=..." if option else ""
        raise NotAWorkerError(f"{name} is not set: start this with rdzvrun{instead}")
    return value


def _number(environ: Mapping[str, str], name: str) -> int:
    text = required(environ, name)
    try:
        return int(text)
    except ValueError:
        raise NotAWorkerError(f"{name}={text!r} is not a number: start this with rdzvrun") from None
