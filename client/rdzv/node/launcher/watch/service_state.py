"""Describe a service for the users of a job that stands still: where it listens, and what it has printed last."""

from __future__ import annotations

import ipaddress
import re
import struct
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from rdzv.bare import proc_tree
from rdzv.node.launcher.watch.tcp_bytes import sockets_of
from rendezvousd.common.text import listed
from rendezvousd.common.text_files import read_or_empty

LINES = 3
LINE_CHARS = 200
ERROR_LINES = 2
_LISTEN = "0A"
_ERROR = re.compile(r"Error\b|Exception\b|\b(?:ERROR|FATAL|CRITICAL)\b|(?i:\b(?:error|fatal|panic):|out of memory)")


def describe(name: str, pids: Iterable[int], lines: Sequence[str]) -> str:
    """Return the text of the alert. `lines`: its output, without secrets. Blocks."""
    addresses = sorted({address for pid in pids for address in _listening(pid)})
    where = f"listens on {listed(addresses)}" if addresses else "listens on no TCP port"
    last = [line.strip()[:LINE_CHARS] for line in lines if line.strip()][-LINES:]
    return f"{name} {where}; " + (f"its last lines: {' | '.join(last)}" if last else "it has printed nothing")


def last_line_in(lines: Sequence[str]) -> str:
    return next((line.strip()[:LINE_CHARS] for line in reversed(lines) if line.strip()), "")


def errors_in(lines: Sequence[str]) -> str:
    """Return the last different lines that look like an error, as one line."""
    newest_first = dict.fromkeys(line.strip()[:LINE_CHARS] for line in reversed(lines) if _ERROR.search(line))
    return " | ".join(reversed(list(newest_first)[:ERROR_LINES]))


def _listening(pid: int) -> Iterator[str]:
    """Yield the addresses at which a process or its descendants listen."""
    inodes = {inode for process in (pid, *proc_tree.descendants(pid)) for inode in sockets_of(process)}
    for table in ("tcp", "tcp6"):
        for row in read_or_empty(Path(f"/proc/{pid}/net/{table}")).splitlines()[1:]:
            _, local, _, state, _, _, _, _, _, inode, *_ = row.split()
            if state == _LISTEN and int(inode) in inodes:
                host, _, port = local.partition(":")
                packed = b"".join(struct.pack("=I", int(host[at : at + 8], 16)) for at in range(0, len(host), 8))
                address = ipaddress.ip_address(packed)
                yield f"[{address}]:{int(port, 16)}" if table == "tcp6" else f"{address}:{int(port, 16)}"
