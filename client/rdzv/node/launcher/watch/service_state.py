"""Describe a service for the users of a job that stands still: where it listens, and what it has printed last."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from rdzv.bare import proc_tree
from rdzv.compat.swallowed import suppress
from rendezvousd.common.addresses import format_endpoint
from rendezvousd.common.text import listed

LINES = 3
LINE_CHARS = 200
ERROR_LINES = 2
_ERROR = re.compile(r"Error\b|Exception\b|\b(?:ERROR|FATAL|CRITICAL)\b|(?i:\b(?:error|fatal|panic):|out of memory)")


def describe(name: str, pids: Iterable[int], lines: Sequence[str]) -> str:
    """Return the text of the alert. `lines`: its output, without secrets. Blocks."""
    addresses = sorted(_listening(pids))
    where = f"listens on {listed(addresses)}" if addresses else "listens on no TCP port"
    last = [line.strip()[:LINE_CHARS] for line in lines if line.strip()][-LINES:]
    return f"{name} {where}; " + (f"its last lines: {' | '.join(last)}" if last else "it has printed nothing")


def last_line_in(lines: Sequence[str]) -> str:
    return next((line.strip()[:LINE_CHARS] for line in reversed(lines) if line.strip()), "")


def errors_in(lines: Sequence[str]) -> str:
    """Return the last different lines that look like an error, as one line."""
    newest_first = dict.fromkeys(line.strip()[:LINE_CHARS] for line in reversed(lines) if _ERROR.search(line))
    return " | ".join(reversed(list(newest_first)[:ERROR_LINES]))


def _listening(pids: Iterable[int]) -> set[str]:
    """Return the addresses at which these processes or their descendants listen."""
    import psutil  # not at the launcher's start

    family = {process for pid in pids for process in (pid, *proc_tree.descendants(pid))}
    with suppress(OSError, psutil.Error):
        found = psutil.net_connections("tcp")
        return {format_endpoint(*it.laddr) for it in found if it.status == psutil.CONN_LISTEN and it.pid in family}
    return set()
