"""The accounts of ended jobs: what people can still read after the engine has dropped or replaced a job.

An account is only bytes in this process. No rule reads it, so it blocks no run id and counts against no limit of jobs.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

from rendezvousd.core.settings import ACCOUNT_S

BYTES_MAX = 32 << 20  # of all accounts
COUNT_MAX = 10_000
OVERHEAD_BYTES = 800  # of the objects of one account
OF_ONE_ID_MAX = 20  # so that a job that is requeued all night does not displace the others
LISTED_MAX = 100  # in one reply


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Account:
    run_id: str
    job_uid: str
    ended_unix_s: float
    summary: bytes  # a JobView without nodes, and with one line of its traceback
    # These are compressed with zlib.
    message: bytes  # the protocol's Account
    page: bytes  # JSON: the state of its page
    causes: bytes  # JSON: the traceback or the stacks of each round, by its number
    users: tuple[int, ...] = ()  # as in Job

    @property
    def size(self) -> int:
        return OVERHEAD_BYTES + sum(map(len, (self.summary, self.message, self.page, self.causes)))


class Accounts:
    """Keeps each account for `keep_s` after the end of its job. The oldest ones make room for new ones."""

    def __init__(self, keep_s: float = ACCOUNT_S, unix: Callable[[], float] = time.time) -> None:
        self._keep_s = keep_s
        self._unix = unix
        self._kept: dict[Account, None] = {}  # oldest first
        self._bytes = 0

    def add(self, account: Account) -> None:
        self._kept[account] = None
        self._bytes += account.size
        for surplus in self.of(account.run_id)[OF_ONE_ID_MAX:]:
            self._remove(surplus)
        while self._bytes > BYTES_MAX or len(self._kept) > COUNT_MAX:
            self._remove(next(iter(self._kept)))

    def of(self, run_id: str) -> list[Account]:
        """Return the accounts with this run id, the newest first."""
        self._expire()
        return [account for account in reversed(self._kept) if account.run_id == run_id]

    def latest(self, is_shown: Callable[[str], bool]) -> list[Account]:
        """Return the accounts whose run ids the caller may see, the newest first."""
        self._expire()
        return [account for account in reversed(self._kept) if is_shown(account.run_id)]

    def _expire(self) -> None:
        oldest_s = self._unix() - self._keep_s
        for expired in [account for account in self._kept if account.ended_unix_s <= oldest_s]:
            self._remove(expired)

    def _remove(self, account: Account) -> None:
        del self._kept[account]
        self._bytes -= account.size
