"""Read the accounts that a daemon keeps of the jobs that it no longer serves."""

from __future__ import annotations

import time

from msgspec import Struct

from rdzv.operator import records
from rdzv.operator.client import Client
from rdzv.operator.failures import Denied
from rdzv.operator.records import Event, Job
from rendezvousd.common.durations import age_text
from rendezvousd.common.text import error_line
from rendezvousd.v1 import rendezvous_pb2 as pb


class Account(Struct, frozen=True):
    job: Job
    events: list[Event]
    ended_unix_s: float

    @property
    def ago(self) -> str:
        return f"{age_text(time.time() - self.ended_unix_s)} ago"


def outcome_of(job: Job) -> str:
    """Return the explanation of a job, with the exception of the failure that has ended it."""
    cause = job.last_break
    if cause is None or not cause.traceback or cause.text not in job.explain:
        return job.explain
    exception = error_line(cause.traceback)
    return job.explain if exception in job.explain else f"{job.explain}: {exception}"


def all_accounts(client: Client) -> list[Account]:
    """Return all accounts that the token may see, the newest first."""
    found: dict[str, Account] = {}  # a job that ends meanwhile moves the others to a later page
    skip = 0
    while page := read_accounts(client, skip=skip):
        found |= {account.job.uid: account for account in page}
        skip += len(page)
    return list(found.values())


def read_accounts(client: Client, run_id: str = "", skip: int = 0) -> list[Account]:
    """Return the accounts with this run id, the newest first. Without one, return a page of summaries."""
    try:
        reply = client.call("GetAccounts", pb.GetAccountsRequest(run_id=run_id, skip=skip), pb.GetAccountsReply)
    except Denied:
        return []
    return [account_record(account) for account in reply.accounts]


def account_record(message: pb.Account) -> Account:
    message.job.ended_unix_ms = message.ended_unix_ms
    if saved_unix_s := message.job.checkpoint.unix_s:
        message.job.checkpoint_age_ms = max(0, int((time.time() - saved_unix_s) * 1000))
    job = records.job(message.job, with_nodes=bool(message.events or message.job.nodes))
    return Account(job, list(map(records.event, message.events)), message.ended_unix_ms / 1000)
