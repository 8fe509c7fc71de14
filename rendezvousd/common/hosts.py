"""What the daemon reports to all nodes about the hosts of their job.

The protocol has a message with the name of each class. rendezvousd.core.failures.standing has the decisions.
"""

from __future__ import annotations

from msgspec import Struct

DAY_S = 86400.0  # how long a host counts as bad

# The evidence against a host, as the protocol spells it.
UNFIT = "unfit"
SLOW = "slow"
NUMBERS = "numbers"
BREAKS = "breaks"
NO_START = "no-start"

# What a launcher can do for its job. The one with the greatest sum is chosen.
WRITES_FILE = 1
RUNS_COMMAND = 2
REPORTS_END = 4  # all nodes leave, and this one knows that it is the notifier


class BadHost(Struct, frozen=True, kw_only=True):
    """The verdict about the host of a node."""

    node_name: str
    machine: str
    evidence: str
    reason: str  # for people
    is_confirmed: bool = False  # otherwise the script may be at fault
    may_exit: bool = False  # the launcher exits, if its user has asked for replacement
    fault_chars: int = 0  # this many characters at the end of `reason` repeat the cause of a round

    @property
    def heading(self) -> str:
        return f"{host_of(self.node_name, self.machine)} {'is bad' if self.is_confirmed else 'may be bad'}: "

    @property
    def text(self) -> str:
        return self.heading + self.reason


class LostHost(Struct, frozen=True, kw_only=True):
    node_uid: str
    machine: str
    text: str  # for people


class Hosts(Struct, frozen=True, kw_only=True):
    bad: tuple[BadHost, ...] = ()
    cleared: tuple[str, ...] = ()  # machines whose confirmed verdict was taken back
    notifier_uid: str = ""  # of the node that acts on the job's events; empty: none can
    has_others: bool = False  # the job has further nodes that do not leave, or another one reports its end
    lost: tuple[LostHost, ...] = ()  # the latest ones, only for that node
    outage: str = ""  # the same: its state, for people; empty: there is none
    silent: tuple[str, ...] = ()  # the same: the machines of members whose silence has had its alert


def host_of(node_name: str, machine: str) -> str:
    """Return the name of a host for people."""
    return f"host {machine}" if node_name == machine else f"host {machine} (node {node_name})"
