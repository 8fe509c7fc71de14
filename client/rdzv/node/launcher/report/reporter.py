"""Write the report of a job when its launcher exits. No error here changes the outcome."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.node.agent.orders import Exit
from rdzv.node.agent.state import Agent
from rdzv.node.cli.options import Options
from rdzv.node.launcher.report import document, files, summary
from rendezvousd.common.calls import REPORT_AFTER_S
from rendezvousd.common.redaction import secret_values, without_secrets
from rendezvousd.common.text import one_line

if TYPE_CHECKING:
    from rdzv.node.connection.session import Session

WRITE_S = 10.0  # the file system may hang
WRITERS_WITHOUT_DAEMON = 2  # the first node may have died with the daemon


class ReportWriter:
    """Call `claim` while the session still runs, and then `write`."""

    def __init__(self, options: Options, environ: Mapping[str, str], argv: Sequence[str], began_at: float) -> None:
        """`argv`: the arguments of rdzvrun; empty: the user has run another command."""
        self._options = options
        self._environ = environ
        self._argv = argv
        self._began_at = began_at
        self._is_wanted = options.log_dir != os.devnull and not options.is_trial
        self._is_writer = False
        self._page = b""  # empty: there is no daemon
        self._session: Session | None = None  # of the daemon that has sent the page

    async def claim(self, agent: Agent, end: Exit, session: Session) -> None:
        """Find out whether this node writes the report. The daemon chooses one node."""
        if not self._is_wanted or agent.desired_state is None:
            return
        uptime_s = time.monotonic() - self._began_at
        has_ended_badly = uptime_s > REPORT_AFTER_S and end.code != 0
        if agent.away is not None and agent.final_status is None:
            group = agent.worker_group
            is_first = group is not None and group.assignment.group_rank < WRITERS_WITHOUT_DAEMON
            self._is_writer = has_ended_badly and is_first
        elif has_ended_badly or agent.watermark.round > 1:  # the job may be older than this node
            self._page = await session.claim_report(uptime_s)
            self._is_writer = bool(self._page)
            self._session = session

    async def write(self, agent: Agent, end: Exit, notes: Sequence[str]) -> list[str]:
        """Return the line for the console, if this node is the writer. `notes`: the lines about the job's rescues."""
        state = agent.desired_state
        if not self._is_writer or state is None:
            return []
        write = partial(self._write, state.run_id or self._options.run_id, state.job_uid, end, notes)
        try:
            path = await run_blocking(write, within_s=WRITE_S)
        except Exception as error:  # noqa: BLE001  a daemon of another release may send another page
            return [f"cannot write the job's report: {messages.problem(error) or 'the file system does not respond'}"]
        if self._session is not None and state.hosted_by in ("", self._options.node_name):  # another's may be gone
            await self._session.claim_report(0.0, one_line(os.path.abspath(path)))  # noqa: ASYNC240
        return [f"report: {one_line(path)}"]

    def _write(self, run_id: str, job_uid: str, end: Exit, notes: Sequence[str]) -> str:
        clean = partial(without_secrets, secrets=secret_values(self._environ))
        page = clean(msgspec.json.decode(self._page)) if self._page else None
        if page is not None and page["job"]["phase"] in ("waiting", "running"):
            page["job"]["phase"] = "stopped"
        sections = [summary.causes(page, end), summary.time_lost(page)]
        if end.code:
            sections.append(summary.how_to_continue(self._options, self._argv, notes))
        sections = msgspec.convert(clean(msgspec.to_builtins(sections)), list[summary.SummarySection])
        sections = list(map(summary.with_hint_on_secrets, sections))
        text = document.render(run_id, clean(end.text), end.code, sections, page)
        name = files.name_of(run_id, job_uid if page is not None else f"{job_uid}-short")
        return str(files.save(name, text.encode(errors="replace"), self._options.log_dir, self._environ))
