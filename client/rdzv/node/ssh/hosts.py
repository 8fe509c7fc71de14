"""Read the hosts of a job from --hosts, or from a host file in the form of DeepSpeed or Open MPI."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass

from rendezvousd.common.values import whole

# Only these characters, because ssh's configuration may pass a host or a user to a shell, as in ProxyCommand.
_DESTINATION = re.compile(
    r"(?:\w[\w.@-]*@)?(?:\w[\w.+-]*|[\da-fA-F]*:[\da-fA-F]*:[\da-fA-F:.]*(?:%[\w.-]+)?)", re.ASCII
)
_SLOTS, _MAX_SLOTS = "slots", "max_slots"


@dataclass(frozen=True, slots=True)
class SshHost:
    destination: str  # as ssh gets it: [USER@]HOST
    slots: int | None = None  # its number of workers; None: not given


def parse_list(text: str) -> list[SshHost]:
    """Return the hosts of `a,b,c`. Raises ValueError."""
    names = [_checked(name) for name in text.replace(",", " ").split()]
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        raise ValueError(f"{repeated[0]} is given twice; --nproc-per-node sets the workers of each host")
    if not names:
        raise ValueError("expected hosts, such as node-a,node-b")
    return [SshHost(name) for name in names]


def parse_file(text: str) -> list[SshHost]:
    """Return the hosts of a host file. As in Open MPI, a host on several bare lines has one slot for each. Raises
    ValueError, with the number of the line."""
    lines_of: dict[str, list[int | None]] = {}  # the slots on each line of a host
    for number, line in enumerate(text.split("\n"), 1):
        words = re.sub(r"\s*=\s*", "=", line.partition("#")[0]).split()
        if not words:
            continue
        try:
            slots = lines_of.setdefault(_checked(words[0]), [])
            slots.append(_slots(words[1:]))
        except ValueError as error:
            raise ValueError(f"line {number}: {error}") from None
        if len(slots) > 1 and any(slots):
            raise ValueError(f"line {number}: {words[0]} is given twice; give it once, with all its slots")
    if not lines_of:
        raise ValueError("the file has no host; expected lines such as: node-a slots=8")
    return [SshHost(name, len(slots) if len(slots) > 1 else slots[0]) for name, slots in lines_of.items()]


def _checked(name: str) -> str:
    if name.rpartition("@")[2].startswith("-") or name.startswith("-"):
        raise ValueError(f"{name} begins with -, so ssh would take it for an option")
    if re.fullmatch(r"[^:]+:\d+", name):
        raise ValueError(f"{name} is no host; set a port in ~/.ssh/config, and workers with --nproc-per-node or slots=")
    if not _DESTINATION.fullmatch(name):
        raise ValueError(f"{name} is no host; expected a name or an address, or USER@HOST")
    return name


def _slots(words: list[str]) -> int | None:
    found: dict[str, int] = {}
    for word in words:
        key, _, value = word.lower().replace("max-", "max_").partition("=")
        if key not in (_SLOTS, _MAX_SLOTS) or key in found:
            raise ValueError(f"unexpected {word}; expected one host, and then slots=N")
        try:
            found[key] = whole(1)(value)
        except ValueError as error:
            raise ValueError(f"{word}: {error}") from None
    return found.get(_SLOTS, found.get(_MAX_SLOTS))
