"""Report the progress of a job to Kubeflow Trainer, which shows it in the status of the TrainJob.

Trainer sets the address, and the files with its certificate and the token, in its pods. The node with rank 0 reports if
the script gives the number of all steps, `rdzv.progress(step=step, total=1000)`. Without it there is no percentage, and
the script may report by itself, as the trainer of Transformers does.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass
from datetime import datetime, timezone
from typing import Any
from urllib.parse import urlsplit

from msgspec.structs import replace

from rdzv.compat.swallowed import log_swallowed
from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.node.agent.model import WorkerGroup
from rdzv.node.agent.orders import Exit
from rendezvousd.common.model import Progress
from rendezvousd.common.text_files import read_text

URL = "KUBEFLOW_TRAINER_SERVER_URL"
CA_FILE = "KUBEFLOW_TRAINER_SERVER_CA_CERT"
TOKEN_FILE = "KUBEFLOW_TRAINER_SERVER_TOKEN"
TOTAL = "total"  # among the facts of rdzv.progress()
LOOK_S = 1.0
EVERY_S = 5.0  # Trainer asks its clients not to report more often
SEND_S = 5.0
LAST_S = 5.0  # for the last report, for which the launcher waits
TEXT_MAX = 64  # of names and values
METRICS_MAX = 256


async def report_progress(
    environ: Mapping[str, str],
    progress: Callable[[], Progress | None],
    worker_group: Callable[[], WorkerGroup | None],
    end: asyncio.Future[Exit],
    warn: Callable[[str], None],
) -> None:
    """Report until cancelled, and then that the job has succeeded, if it has. No error has an effect on the job."""
    if not environ.get(URL):
        return
    reporter = TrainJobReporter(environ, warn)
    try:
        while True:
            await asyncio.sleep(LOOK_S)
            group, found = worker_group(), progress()
            if group is not None and found is not None:
                await reporter.report(group, found)
    finally:
        group = worker_group()
        if group is not None and end.done() and not end.cancelled() and not end.exception() and not end.result().code:
            await reporter.report_success(group)


class TrainJobReporter:
    """Sends what has changed, at most every EVERY_S."""

    def __init__(self, environ: Mapping[str, str], warn: Callable[[str], None]) -> None:
        self._environ = environ
        self._warn = warn
        self._pace = StepRate()
        self._last: Progress | None = None
        self._sent: dict[str, Any] | None = None
        self._next_at = 0.0
        self._warned = False

    async def report(self, group: WorkerGroup, progress: Progress) -> None:
        """Report the progress, if this node has rank 0 and a report is due."""
        if group.assignment.first_rank != 0 or _total(progress) is None:
            self._last = None
            return
        now = time.monotonic()
        self._last, remaining_s = progress, self._pace.remaining_s(group.round_uid, progress, now)
        if now >= self._next_at:
            self._next_at = now + EVERY_S
            await self._send(status_of(progress, remaining_s), within_s=SEND_S)

    async def report_success(self, group: WorkerGroup) -> None:
        """Report that the job is complete, if this node has reported its progress."""
        if self._last is not None:
            step = group.step if group.step is not None else self._last.step
            status = status_of(replace(self._last, step=step), 0.0)
            await self._send({**status, "progressPercentage": 100}, within_s=LAST_S)

    async def _send(self, status: dict[str, Any], *, within_s: float) -> None:
        if status == self._sent:
            return
        try:
            await run_blocking(lambda: post(self._environ, status), within_s=within_s)
            self._sent = status
        except Exception as error:  # noqa: BLE001  # whatever it is, the job must not end because of it
            if not self._warned:
                self._warned = True
                self._warn(messages.no_train_job_status(error))


@dataclass
class StepRate:
    """How fast the steps of this round have been made, with all checkpoints and evaluations."""

    round_uid: str = ""
    first_step: int = 0
    since: float = 0.0

    def remaining_s(self, round_uid: str, progress: Progress, now: float) -> float | None:
        """Return the estimated time until the last step. None: unknown."""
        step, total = progress.step, _total(progress)
        if step is None or total is None:
            return None
        if round_uid != self.round_uid or step < self.first_step:
            self.round_uid, self.first_step, self.since = round_uid, step, now
        made = step - self.first_step
        return max(0, total - step) * (now - self.since) / made if made else None


def status_of(progress: Progress, remaining_s: float | None) -> dict[str, Any]:
    """Return the status in Trainer's form, without its time."""
    step, total = progress.step or 0, _total(progress) or 1
    metrics = {"step": str(step), **{name: value for name, value in progress.facts.items() if name != TOTAL and value}}
    return {
        "progressPercentage": max(0, min(100, 100 * step // total)),
        **({} if remaining_s is None else {"estimatedRemainingSeconds": round(remaining_s)}),
        "metrics": [
            {"name": name[:TEXT_MAX], "value": value[:TEXT_MAX]} for name, value in list(metrics.items())[:METRICS_MAX]
        ],
    }


def _total(progress: Progress) -> int | None:
    try:
        total = int(progress.facts[TOTAL])
    except (KeyError, ValueError):
        log_swallowed()
        return None
    return total if total > 0 else None


def post(environ: Mapping[str, str], status: Mapping[str, Any]) -> None:
    """Send a status. Blocks. Both files are read each time, because they are renewed. Raises OSError, ValueError and
    HTTPException."""
    # imported here, because few jobs need them
    import ssl
    from http.client import HTTPSConnection

    url = urlsplit(environ[URL])
    if url.scheme != "https" or not url.hostname:
        raise ValueError(f"{URL}={environ[URL]}: expected an address that begins with https://")
    token = read_text(environ.get(TOKEN_FILE, "")).strip()
    context = ssl.create_default_context(cafile=environ.get(CA_FILE) or None)
    body = json.dumps(
        {"trainerStatus": {**status, "lastUpdatedTime": f"{datetime.now(timezone.utc):%Y-%m-%dT%H:%M:%SZ}"}}
    )
    # Neither a proxy nor another address to which a server leads may see the token.
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    with closing(HTTPSConnection(url.hostname, url.port, timeout=SEND_S, context=context)) as connection:
        connection.request("POST", url.path, body, headers)
        with connection.getresponse() as reply:
            if reply.status != 200:
                raise OSError(f"{reply.status} {reply.reason}")
