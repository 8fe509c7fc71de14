"""The accounts of ended jobs: what people can still read after the engine has dropped or replaced a job.

No rule reads an account, so it blocks no run id and counts against no limit of jobs. leader/kept_accounts.py stores
them in a backend, and job_records.py in files.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

from msgspec import Struct, msgpack

VERSION = "1"  # of a stored account
ACCOUNT_S = 7 * 86400.0  # that one is kept, unless --ended-job-ttl is given
BYTES_MAX = 32 << 20  # of all accounts
COUNT_MAX = 10_000
OVERHEAD_BYTES = 800  # of the objects of one account
OF_ONE_ID_MAX = 20  # so that a job that is requeued all night does not displace the others
LISTED_MAX = 100  # in one reply


class Account(Struct, frozen=True, kw_only=True, eq=False):
    """It is stored with these fields, so a new one needs a default."""

    run_id: str
    job_uid: str
    ended_unix_s: float
    summary: bytes  # a JobView without nodes, and with one line of its traceback
    # These are compressed with zlib.
    message: bytes  # the protocol's Account
    page: bytes  # JSON: the state of its page
    causes: bytes  # JSON: the traceback or the stacks of each round, by its number
    lines: bytes = b""  # as in LastWords; not compressed
    users: tuple[int, ...] = ()  # as in Job

    @property
    def size(self) -> int:
        return OVERHEAD_BYTES + sum(map(len, (self.summary, self.message, self.page, self.causes, self.lines)))


def encode(account: Account) -> bytes:
    return msgpack.encode(account)


def decode(data: bytes) -> Account:
    """Raises ValueError."""
    return msgpack.decode(data, type=Account)


class Accounts:
    """Keeps each account for `keep_s` after the end of its job. The oldest ones make room for new ones."""

    def __init__(self, keep_s: float = ACCOUNT_S, unix: Callable[[], float] = time.time) -> None:
        self._keep_s = keep_s
        self._unix = unix
        self._kept: dict[str, Account] = {}  # by job uid, oldest first
        self._bytes = 0
        self.on_change: Callable[[], None] = lambda: None

    def add(self, account: Account) -> None:
        """Keep an account, in place of an earlier one of the same job."""
        self.discard(account.job_uid)
        self._kept[account.job_uid] = account
        self._bytes += account.size
        self._trim(self.of(account.run_id))
        self.on_change()

    def restore(self, stored: Iterable[Account]) -> None:
        """Add the accounts of an earlier leader."""
        merged = {account.job_uid: account for account in stored} | self._kept
        self._kept = dict(sorted(merged.items(), key=lambda item: item[1].ended_unix_s))
        self._bytes = sum(account.size for account in self._kept.values())
        self._trim([])

    def discard(self, job_uid: str) -> None:
        if (account := self._kept.pop(job_uid, None)) is not None:
            self._bytes -= account.size
            self.on_change()

    def of(self, run_id: str) -> list[Account]:
        """Return the accounts with this run id, the newest first."""
        return self.latest(run_id.__eq__)

    def latest(self, is_shown: Callable[[str], bool] = lambda _: True) -> list[Account]:
        """Return the accounts whose run ids the caller may see, the newest first."""
        oldest_s = self._unix() - self._keep_s
        for expired in [account for account in self._kept.values() if account.ended_unix_s <= oldest_s]:
            self.discard(expired.job_uid)
        return [account for account in reversed(self._kept.values()) if is_shown(account.run_id)]

    def _trim(self, of_one_id: list[Account]) -> None:
        for surplus in of_one_id[OF_ONE_ID_MAX:]:
            self.discard(surplus.job_uid)
        while self._bytes > BYTES_MAX or len(self._kept) > COUNT_MAX:
            self.discard(next(iter(self._kept)))
