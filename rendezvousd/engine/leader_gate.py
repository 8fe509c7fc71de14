"""Access to the engine while this daemon leads."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

from rendezvousd.common.accounts import Accounts
from rendezvousd.common.text import first_few
from rendezvousd.core.errors import NotLeader
from rendezvousd.core.events import Event
from rendezvousd.engine.actor import Engine

# jobs that are not served and whose reasons are shown
REASONS_MAX = 3
STOPPED = "this daemon has stopped serving"  # why a stream ends with the engine that served it


class LeaderGate:
    """Gives the RPC layer the engine. Without leadership there is none."""

    def __init__(self, accounts: Accounts | None = None) -> None:
        self.accounts = accounts or Accounts()  # they outlive an engine
        self._began_at = time.monotonic()
        self._engine: Engine | None = None
        self._why = "this daemon is starting"
        self._leader: Callable[[], str] = lambda: ""
        self._trouble: Callable[[], str] = lambda: ""
        self.missing_state: Callable[[], str] = lambda: ""  # as in DaemonView
        # called with each engine that begins or stops to serve
        self.on_open: list[Callable[[Engine], None]] = []
        self.on_close: list[Callable[[Engine], None]] = []
        self.daemon_id = ""  # of the daemons that share a backend; empty: unknown yet

    @property
    def engine(self) -> Engine:
        """The engine that serves. Raises NotLeader with the address of the leader."""
        if self._engine is None:
            raise NotLeader(self.explain())
        return self._engine

    @property
    def leads(self) -> bool:
        return self._engine is not None

    @property
    def leader(self) -> str:
        """Address of the leader, if it is another daemon and known."""
        return "" if self.leads else self._leader()

    @property
    def trouble(self) -> str:
        """What is wrong with the backend. Empty: nothing."""
        return self._trouble()

    def up_s(self) -> float:
        """Return how long this process has been up, in seconds."""
        return time.monotonic() - self._began_at

    def explain(self) -> str:
        """Return the state of this daemon, in one line for people."""
        if self._engine is not None:
            jobs = len(self._engine.job_entries)
            text = "; ".join([f"serves {jobs} job{'s' * (jobs != 1)}", *_reasons(self._engine.unserved)])
        else:
            text = f"the daemon at {self.leader} leads" if self.leader else self._why
        return f"{text}; {self.trouble}" if self.trouble else text

    def open(self, engine: Engine) -> None:
        self._engine, self.daemon_id = engine, engine.daemon_id
        for call in self.on_open:
            call(engine)

    def close(self, why: str) -> None:
        """Serve no node from now on."""
        engine, self._engine, self._why = self._engine, None, why
        if engine is not None:
            for call in self.on_close:
                call(engine)

    def share(self, daemon_id: str, leader: Callable[[], str], trouble: Callable[[], str]) -> None:
        """Set what this daemon shares with the others on its backend. `leader` returns the address of the leader, or an
        empty text. `trouble` returns what is wrong with the backend, or an empty text."""
        self.daemon_id, self._leader, self._trouble = daemon_id, leader, trouble

    def check_lead(self) -> None:
        """Return if this daemon may answer. Raises NotLeader."""
        self.engine.check_lead()

    def check(self, run_id: str, job_uid: str, round_uid: str, generation: str) -> None:
        """Return if the namespace of a store call exists. Raises NotLeader, NoSuchJob, RoundOver or StoreLost."""
        self.engine.check(run_id, job_uid, round_uid, generation)

    def has_store(self, run_id: str) -> bool:
        """Return whether the job has had keys in its own store. Raises NotLeader, NoSuchJob."""
        return self.engine.job_entry(run_id).job.scaling.decisions.has_store

    async def apply(self, run_id: str, event: Event) -> None:
        """See Engine.apply."""
        await self.engine.apply(run_id, event)


def _reasons(unserved: Mapping[str, str]) -> list[str]:
    """Return why jobs are not served, for people."""
    return first_few(list(unserved.values()), "are not served", REASONS_MAX)
