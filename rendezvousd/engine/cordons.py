"""Hosts that are kept out of all jobs (Cordon). Nodes that are already in a job stay until they are drained."""

from __future__ import annotations

import logging
from collections.abc import Mapping

import msgspec

from rendezvousd.backends.base import Stores
from rendezvousd.common.model import JobUid
from rendezvousd.common.text import first_few
from rendezvousd.core.errors import LimitExceeded, NotServed

log = logging.getLogger("rendezvousd.cordons")

VERSION = b"1"  # of the records; without a stored version, it is 1
RECORDS = JobUid("cordons")  # where the hosts are stored, beside the stores of jobs
HOSTS_MAX = 10_000
# A refused launcher is remembered this long (s): its job waits for it until the join timeout, and can then be read.
REFUSED_S = 900.0
LIFTS_MAX = 1024
JOBS_MAX, HOSTS_PER_JOB_MAX = 1024, 64  # of refused launchers


class Cordons:
    """The cordoned hosts, by host name, with who cordoned them and why."""

    def __init__(self, records: Stores | None = None, formats: Stores | None = None) -> None:
        """`records`: where they outlive this daemon. None: they end with it. `formats`: where their version is. It
        is apart from them, because each of the records is a host."""
        self._formats = formats
        self._has_version = False
        self._unreadable = ""  # why the stored hosts are neither read nor changed
        self._records = records
        self.hosts: dict[str, str] = {}
        self.lifted_at: dict[str, float] = {}  # by host. `rdzvrun --hosts` then gives a drained one a new launcher
        self._refused: dict[str, dict[str, float]] = {}  # when a launcher was refused last, by run id and host

    async def load(self) -> None:
        """Read the stored hosts. If they cannot be read, they stay unchanged, and the log has the reason."""
        if self._records is None:
            return
        version = None if self._formats is None else (await self._formats.load(RECORDS)).get("version")
        self._has_version = version is not None
        if version is not None and version != VERSION:
            self._unreadable = (
                f"the stored cordons have version {version.decode(errors='replace')}, and this daemon reads version "
                f"{VERSION.decode()}: they have no effect until a newer daemon leads"
            )
            log.error("%s", self._unreadable)
            return
        stored = await self._records.load(RECORDS)
        self.hosts = {name: _reason(data) for name, data in stored.items()}

    async def _write(self, host: str, data: bytes | None) -> None:
        """Store the reason for a host, or remove the host. Raises NotServed."""
        if self._unreadable:
            raise NotServed(self._unreadable)
        if self._formats is not None and not self._has_version:
            await self._formats.write(RECORDS, {"version": VERSION})
            self._has_version = True
        if self._records is not None:
            await self._records.write(RECORDS, {host: data})

    async def add(self, host: str, text: str) -> None:
        """Keep this host out. Return when this is durable. Raises LimitExceeded.

        Rule "Cordon": New launchers of a cordoned host are refused, with an exit code that lets a scheduler start them
        elsewhere. Its nodes stay in their jobs.
        Why: A host can then be emptied without a failure of its jobs.
        Checked in tests/daemon/wire/test_operator.py.
        """
        if len(self.hosts) >= HOSTS_MAX and host not in self.hosts:
            raise LimitExceeded(f"{HOSTS_MAX} hosts are cordoned, which is the limit")
        await self._write(host, msgspec.json.encode(text))
        self.hosts[host] = text

    def refuse(self, run_id: str, host: str, now: float) -> str:
        """Return why a launcher on this host cannot join the job. Empty: it can."""
        if host not in self.hosts:
            return ""
        hosts = self._refused[run_id] = self._refused.pop(run_id, {})
        if host in hosts or len(hosts) < HOSTS_PER_JOB_MAX:
            hosts[host] = now
        if len(self._refused) > JOBS_MAX:
            del self._refused[next(iter(self._refused))]
        return f"host {host} is cordoned: {self.hosts[host]}"

    def of(self, run_id: str, now: float) -> dict[str, str]:
        """Return the cordoned hosts on which launchers of this job were refused, each with who cordoned it and why."""
        hosts = self._refused.get(run_id, {})
        return {host: self.hosts[host] for host, at in hosts.items() if host in self.hosts and now - at < REFUSED_S}

    def jobs(self, now: float) -> list[str]:
        """Return the run ids of refused launchers."""
        return [run_id for run_id in self._refused if self.of(run_id, now)]

    def note_lift(self, host: str, now: float) -> None:
        """Remember that an operator has given this host back."""
        self.lifted_at.pop(host, None)
        self.lifted_at[host] = now
        if len(self.lifted_at) > LIFTS_MAX:
            del self.lifted_at[next(iter(self.lifted_at))]

    async def lift(self, host: str) -> None:
        """Let this host join again."""
        await self._write(host, None)
        self.hosts.pop(host, None)


def _reason(data: bytes) -> str:
    try:
        return msgspec.json.decode(data, type=str)
    except ValueError:
        return "the stored reason cannot be read"


def explain(hosts: Mapping[str, str]) -> str:
    """Return that the launchers on these hosts are refused, for people. Empty: there are none."""
    lines = [f"launchers on {host} are refused, because it is cordoned: {why}" for host, why in hosts.items()]
    return "; ".join(first_few(lines, "hosts are cordoned"))
