"""`rdzv.is_current()`: whether this worker's round is still the active one, according to the daemon."""

from __future__ import annotations

import os
from collections.abc import Mapping

from rdzv.api import worker
from rdzv.api.publishing import is_confirmed
from rdzv.net.arbiters import parse_place
from rdzv.net.store_calls import Declined, NoAnswer, caller
from rendezvousd.v1 import store_pb2 as pb

TIMEOUT_S = 30.0  # a killed daemon has restarted, or another one has taken over, long before

_OVER = ("RoundOver", "NoSuchJob")


class DaemonUnreachableError(ConnectionError):
    """No daemon answered in time. Either the daemon is away while this round continues, or this host is cut off."""


def is_current(timeout_s: float = TIMEOUT_S, environ: Mapping[str, str] | None = None) -> bool:
    """Return True if this worker's round is the active one, and False if it is over. Call it before you publish a
    checkpoint: after False other workers may be training already, and this process is about to be stopped.
    It first waits for the GPU, so True also means that the results of all collectives so far are complete.

    Raises DaemonUnreachableError if no daemon answers within `timeout_s` seconds; the caller then decides whether to
    publish. Raises NotAWorkerError outside of rdzvrun. Needs no torch.
    """
    environ = os.environ if environ is None else environ
    scope = pb.Scope(
        run_id=worker.required(environ, worker.RUN_ID),
        job_uid=worker.required(environ, worker.JOB_UID),
        round_uid=worker.required(environ, worker.ROUND_UID),
    )
    daemon = caller(parse_place(worker.required(environ, worker.ENDPOINT)), scope.run_id)
    if not is_confirmed():
        return False
    try:
        # a check without keys: only the round matters
        daemon.call("Check", pb.CheckRequest(scope=scope), pb.CheckReply, timeout_s)
    except Declined as declined:
        if declined.refusal in _OVER:
            return False
        raise DaemonUnreachableError(f"the daemon at {daemon} refused the check: {declined.text}") from None
    except NoAnswer as no_answer:
        raise DaemonUnreachableError(
            f"no daemon at {daemon} within {timeout_s:g} s (last error: {no_answer.text})"
        ) from None
    return True
