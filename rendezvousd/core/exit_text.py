"""How processes ended, in words."""

from __future__ import annotations

import re
from functools import lru_cache

from rendezvousd.common.host_memory import memory_in
from rendezvousd.common.model import (
    ALONE,
    COLLECTIVE,
    DIVERGED,
    IN_DOUBT,
    MISTAKE,
    NO_PROGRESS,
    NO_RESUME,
    NO_RETRY,
    NOT_FINITE,
    OOM,
    OVERWRITE,
    PROBED,
    QUIT,
    SPAWN,
    WENT_BACK,
)
from rendezvousd.common.torch_errors import GLOO_TIMEOUT, NCCL2_TIMEOUT, NCCL_TIMEOUT, NO_CONNECTION, STORE_TIMEOUT
from rendezvousd.core.membership.node import Failure

# Linux numbers, as in signal(7). The core cannot ask the operating system, and nodes may run on another one.
NAMES = {
    1: "SIGHUP",
    2: "SIGINT",
    3: "SIGQUIT",
    4: "SIGILL",
    6: "SIGABRT",
    7: "SIGBUS",
    8: "SIGFPE",
    9: "SIGKILL",
    10: "SIGUSR1",
    11: "SIGSEGV",
    12: "SIGUSR2",
    13: "SIGPIPE",
    14: "SIGALRM",
    15: "SIGTERM",
    24: "SIGXCPU",
    25: "SIGXFSZ",
    31: "SIGSYS",
}
OPTIONS = {
    NO_RETRY: " (--no-retry-exit-codes)",
    NO_PROGRESS: ", again without progress (--no-progress-restarts)",
    WENT_BACK: " (--on-step-loss=fail)",
    DIVERGED: " (--bad-numbers)",
    QUIT: " (its debugger was quit)",
    MISTAKE: "",
    IN_DOUBT: "",
    OVERWRITE: "",
    NO_RESUME: "",
}
OF_LIVE_WORKERS = {
    OVERWRITE: "was about to overwrite a checkpoint of this job",
    NOT_FINITE: "has refused an update whose gradients are not finite",
    COLLECTIVE: "could not finish a collective",
    PROBED: "has made the update of the probe",
}
WITH_REASON = {
    SPAWN: "could not be started",
    MISTAKE: "has a mistake in its command line",
    NO_RESUME: "was not started",
    IN_DOUBT: "cannot go on with --rescue",
}
# Characters that are shown of that reason.
TEXT_MAX = 300


@lru_cache(maxsize=64)  # the causes of a round are sorted again for each new one
def timeout_in(text: str) -> str:
    """Return which wait for other workers has timed out, by the text of a failure. Empty: none."""
    if re.search(f"{NCCL_TIMEOUT}|{NCCL2_TIMEOUT}", text):
        return "NCCL's timeout"
    if re.search(GLOO_TIMEOUT, text):
        return "gloo's timeout"
    return (
        "the timeout of the process group" if re.search(STORE_TIMEOUT, text) and "distributed_c10d.py" in text else ""
    )


def describe_end(failure: Failure) -> str:
    """Return how a worker ended, as the end of a sentence about it: "exited with code 3"."""
    if what := WITH_REASON.get(failure.kind):
        why = failure.text.strip().partition("\n")[0]
        return what + (f": {why[:TEXT_MAX]}" if why else "")
    why = OPTIONS.get(failure.kind, "")
    if failure.kind == WENT_BACK:
        return f"began at an earlier step than the job had reached{why}"
    if failure.kind in OF_LIVE_WORKERS:
        return OF_LIVE_WORKERS[failure.kind]
    if failure.kind == ALONE:
        why = ": a peer had finished"
    elif failure.likely_secondary and not why and (found := re.search(NO_CONNECTION, failure.text)):
        why = f" after an error of the network ({found[0]})"
    if not failure.signal:
        return f"exited with code {failure.exit_code}{why}"
    if failure.kind == OOM:
        return f"was killed: out of memory ({memory_in(failure.text)})"
    return f"was killed by {NAMES.get(failure.signal, f'signal {failure.signal}')}{why}"
