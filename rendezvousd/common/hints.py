"""What the leader of a job publishes in its arbiter, so that clients find it. Daemons write it, and clients read it."""

from __future__ import annotations

import hashlib
import re
import urllib.parse
from dataclasses import dataclass, replace

HINTS_PER_S = 200  # looks of all nodes of a job that have lost their daemon
CALL_S = 5.0  # between two calls of a node that cannot reach a live leader
NAME_MAX = 200  # file systems allow 255 bytes


@dataclass(frozen=True, slots=True)
class Hint:
    """The leader's address, and the newest round that it has stored. It may be stale."""

    address: str = ""  # host:port; empty: no daemon leads
    job: str = ""  # see `job_tag`
    round: int = 0
    beat: int = 0  # grows while the leader lives; 0: the hint disappears with its leader
    outcome: str = ""  # of the job, such as "succeeded"; empty: it has not ended

    def __str__(self) -> str:
        text = f"{self.beat},{self.round},{self.job},{urllib.parse.quote(self.address, safe='')}"
        return f"{text},{self.outcome}" if self.outcome else text

    def vacated(self, beat: int) -> Hint:
        """Return what its leader leaves behind: only the end of the job."""
        return replace(self, address="", beat=beat) if self.outcome else Hint(beat=beat)


def parse_hint(text: str) -> Hint | None:
    """Return the hint that a text stands for, or None. Raises OSError if it has a newer version.

    A text without a version has version 1, to which later releases may add fields. Any other begins with `vN,`.
    """
    if newer := re.match(r"v([0-9]{1,9}),", text):
        raise OSError(f"the leader's address has format {newer[1]}, and this version reads 1: upgrade it")
    found = re.match(r"([0-9]{1,20}),([0-9]{1,20}),([0-9a-f]*),([^,]*)(?:,([a-z]*))?", text)
    return found and Hint(urllib.parse.unquote(found[4]), found[3], int(found[2]), int(found[1]), found[5] or "")


def job_tag(job_uid: str) -> str:
    """Return a short text that identifies a job in a hint."""
    return hashlib.blake2b(job_uid.encode(), digest_size=6).hexdigest()


def call_name(address: str, node_name: str) -> str:
    """Return the call with which a node reports, through the arbiter, that it cannot reach the leader at an address."""
    return f"{job_tag(address)}-{job_tag(node_name)}"


def is_call_to(address: str, call: str) -> bool:
    """Return whether a call is for the leader at this address."""
    return call.startswith(f"{job_tag(address)}-")


def escaped(run_id: str) -> str:
    """Return the name of a job's directory, and the last part of its prefix in etcd. It never begins with `.x`."""
    name = re.sub(rb"[^A-Za-z0-9_-]", lambda it: b".%02x" % it[0][0], run_id.encode(errors="replace")).decode()
    if len(name) <= NAME_MAX:
        return name
    return f"{name[: NAME_MAX - 34]}.z{hashlib.blake2b(name.encode(), digest_size=16).hexdigest()}"


def unescaped(name: str) -> str:
    """Return the run id that `escaped` has made this name of, unless it was cut."""
    return re.sub(rb"\.([0-9a-f]{2})", lambda it: bytes([int(it[1], 16)]), name.encode()).decode(errors="replace")


def etcd_prefix(prefix: str, run_id: str) -> str:
    """Return the prefix of all keys of a job whose daemon moves."""
    return f"{prefix.rstrip('/')}/hosted/{escaped(run_id)}"
