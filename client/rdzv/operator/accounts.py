"""Read the accounts that a daemon keeps of the jobs that it no longer serves."""

from __future__ import annotations

import time

from msgspec import Struct

from rdzv.operator import records
from rdzv.operator.client import Client
from rdzv.operator.failures import Denied, TooOld
from rdzv.operator.records import Event, Job
from rendezvousd.common.text import age_text, headline
from rendezvousd.v1 import rendezvous_pb2 as pb


class Account(Struct, frozen=True):
    job: Job
    events: list[Event]
    ended_unix_s: float

    @property
    def ago(self) -> str:
        return f"{age_text(time.time() - self.ended_unix_s)} ago"

    @property
    def outcome(self) -> str:
        """Why the job has ended, with the exception of the failure that has ended it."""
        cause = self.job.last_break
        if cause is None or not cause.traceback or cause.text not in self.job.explain:
            return self.job.explain
        return f"{self.job.explain}: {headline(cause.traceback)}"


def read_accounts(client: Client, run_id: str = "") -> list[Account]:
    """Return the accounts with this run id, the newest first. Those of all jobs have no nodes and events."""
    try:
        reply = client.call("GetAccounts", pb.GetAccountsRequest(run_id=run_id), pb.GetAccountsReply)
    except (TooOld, Denied):  # a daemon before 0.9 may ask for the role operator before it finds no such call
        return []
    return [
        Account(records.job(account.job), list(map(records.event, account.events)), account.ended_unix_ms / 1000)
        for account in reply.accounts
    ]
