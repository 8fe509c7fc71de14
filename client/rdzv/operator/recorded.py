"""Read the records of jobs that have hosted their own daemon, and answer from them as that daemon would."""

from __future__ import annotations

import concurrent.futures
import os
import sys
from collections.abc import Iterator
from itertools import islice
from typing import Any

from rdzv.operator.accounts import account_record
from rdzv.operator.client import CALL_S, LOOK_S, Client, Reply
from rdzv.operator.failures import CtlError, ExitCode
from rdzv.operator.records import Job
from rendezvousd.common.accounts import Account
from rendezvousd.common.calls import OPERATOR
from rendezvousd.common.job_records import JobRecords
from rendezvousd.common.text import first_few, one_line
from rendezvousd.common.threads import in_thread
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.accounts import kept_lines_pb, summary_pb, whole_pb


def read(run_id: str = "", count: int | None = None) -> list[Account]:
    """Return the newest accounts with this run id, or with any. Prints a warning for those that cannot be read."""
    records = JobRecords(os.environ)
    problems: list[str] = []
    found: list[Account] = []
    reading = in_thread(lambda: list(islice(records.read(run_id, problems), count)), "records")
    try:
        found = reading.result(LOOK_S if run_id or count else CALL_S)
    except concurrent.futures.TimeoutError:
        problems.append(f"{records.folder} does not respond, so ended jobs may be missing")
    except OSError as error:
        problems.append(f"{records.folder} cannot be read, so ended jobs may be missing: {error.strerror}")
    sys.stderr.writelines(f"rdzvctl: warning: {one_line(line)}\n" for line in first_few(problems, "cannot be read"))
    return sorted(found, key=lambda account: -account.ended_unix_s)


def job_of(account: Account) -> Job:
    """Return the job of an account as a list has it."""
    return account_record(summary_pb(account, account.summary)).job


class RecordedClient(Client):
    """Stands for a daemon that serves no job, and has these accounts. It connects to nothing."""

    def __init__(self, accounts: list[Account]) -> None:
        super().__init__(())
        self._accounts = accounts

    def daemon(self) -> pb.DaemonView:
        return pb.DaemonView(leads=True, backend="memory")

    def call(
        self, method: str, request: Any, reply: type[Reply], service: str = OPERATOR, *, timeout_s: float = 0.0
    ) -> Reply:
        same_id = [account for account in self._accounts if account.run_id == getattr(request, "run_id", "")]
        answer: Any = reply()
        if method == "GetAccounts" and request.run_id:
            answer.accounts.extend(map(whole_pb, same_id))
        elif method == "GetAccounts":
            answer.accounts.extend(summary_pb(account, account.summary) for account in self._accounts[request.skip :])
        elif method == "GetLogs" and same_id:
            answer.CopyFrom(kept_lines_pb(same_id[0].lines, request))
        elif method != "ListJobs":
            raise _ended(request.run_id)
        return answer  # type: ignore[no-any-return]

    def stream(self, method: str, request: Any, reply: type[Reply]) -> Iterator[Reply]:
        if request.run_id:
            raise _ended(request.run_id)
        return iter(())


def _ended(run_id: str) -> CtlError:
    return CtlError(ExitCode.NOT_FOUND, f"job {run_id!r} has ended")
