"""Read the hosts of a job from --hosts, or from a host file in the form of DeepSpeed or Open MPI."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, replace

from rendezvousd.common.values import whole

# Only these characters, because ssh's configuration may pass a host or a user to a shell, as in ProxyCommand.
_DESTINATION = re.compile(
    r"(?:\w[\w.@-]*@)?(?:\w[\w.+-]*|[\da-fA-F]*:[\da-fA-F]*:[\da-fA-F:.]*(?:%[\w.-]+)?)", re.ASCII
)
_SLOTS, _MAX_SLOTS, _GPUS = "slots", "max_slots", "gpus"
_SPELLINGS = {"count": _SLOTS, "cpu": _SLOTS, "slots_max": _MAX_SLOTS, "max_count": _MAX_SLOTS, "count_max": _MAX_SLOTS}
_TYPO = re.compile(r"slot|slts|solts|slotss|gpu|gups")
_GPU = re.compile(r"\d{1,4}|(?:GPU|MIG)-[\w/-]+", re.ASCII)
HOSTS_MAX = 16384  # the daemon's default limit for the nodes of a job
REPEATS_MAX = 1024  # lines of one host
LINE_MAX = 1000  # characters, without a comment


@dataclass(frozen=True, slots=True)
class SshHost:
    destination: str  # as ssh gets it: [USER@]HOST
    slots: int | None = None  # its number of workers; None: not given
    gpus: str = ""  # its CUDA_VISIBLE_DEVICES; empty: not given
    unread: tuple[str, ...] = ()  # the keys on its line that are for other tools


def parse_list(text: str) -> list[SshHost]:
    """Return the hosts of `a,b,c`. Raises ValueError."""
    names = [_checked(name) for name in text.replace(",", " ").split()]
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        raise ValueError(f"{repeated[0]} is given twice; --nproc-per-node sets the workers of each host")
    if not names:
        raise ValueError("expected hosts, such as node-a,node-b")
    if len(names) > HOSTS_MAX:
        raise ValueError(f"a job has at most {HOSTS_MAX} hosts")
    return [SshHost(name) for name in names]


def parse_file(text: str) -> list[SshHost]:
    """Return the hosts of a host file. As in Open MPI, a host on several bare lines has one slot for each. Raises
    ValueError, with the number of the line."""
    hosts: dict[str, SshHost] = {}
    lines: Counter[str] = Counter()
    for number, line in enumerate(text.split("\n"), 1):
        if not (line := line.partition("#")[0].strip()):
            continue
        try:
            host = _host(line)
            lines[host.destination] += 1
            _check_counts(host, hosts.get(host.destination), lines)
        except ValueError as error:
            raise ValueError(f"line {number}: {error}") from None
        hosts.setdefault(host.destination, host)
    if not hosts:
        raise ValueError("the file has no host; expected lines such as: node-a slots=8")
    return [replace(host, slots=lines[name]) if lines[name] > 1 else host for name, host in hosts.items()]


def _check_counts(host: SshHost, earlier: SshHost | None, lines: Counter[str]) -> None:
    if earlier is not None and (host.slots or earlier.slots):
        raise ValueError(f"{host.destination} is given twice; give it once, with all its slots")
    if lines[host.destination] > REPEATS_MAX:
        raise ValueError(f"{host.destination} is on more than {REPEATS_MAX} lines; give it once, with slots=N")
    if len(lines) > HOSTS_MAX:
        raise ValueError(f"a job has at most {HOSTS_MAX} hosts")


def _checked(name: str) -> str:
    if name.rpartition("@")[2].startswith("-") or name.startswith("-"):
        raise ValueError(f"{name} begins with -, so ssh would take it for an option")
    if re.fullmatch(r"[^:]+:\d+", name):
        raise ValueError(f"{name} is no host; set a port in ~/.ssh/config, and workers with --nproc-per-node or slots=")
    if not _DESTINATION.fullmatch(name):
        raise ValueError(f"{name} is no host; expected a name or an address, or USER@HOST")
    return name


def _host(line: str) -> SshHost:
    if len(line) > LINE_MAX:
        raise ValueError(f"it has more than {LINE_MAX} characters; expected lines such as: node-a slots=8")
    name, *words = "=".join(part.strip() for part in line.split("=")).split()
    _checked(name)
    values: dict[str, str] = {}
    for word in words:
        key, has_value, value = word.partition("=")
        key = key.lower().replace("-", "_")
        key = _SPELLINGS.get(key, key)
        if not has_value or not key.isidentifier() or key in values or _TYPO.fullmatch(key):
            raise ValueError(f"unexpected {word}; expected one host, and then slots=N or gpus=0,1")
        values[key] = value
    counts = [_count(key, values.pop(key)) for key in (_SLOTS, _MAX_SLOTS) if key in values]
    slots = next(iter(counts), None)
    if _GPUS not in values:
        return SshHost(name, slots, unread=tuple(values))
    gpus = values.pop(_GPUS)
    devices = gpus.split(",")
    if not all(map(_GPU.fullmatch, devices)) or len(set(devices)) < len(devices):
        raise ValueError(f"gpus={gpus}: expected the numbers of different GPUs, such as gpus=2,3")
    if slots is not None and slots > len(devices):
        raise ValueError(f"slots={slots} is more than the GPUs in gpus={gpus}, which lists their numbers")
    return SshHost(name, slots or len(devices), gpus, tuple(values))


def _count(key: str, value: str) -> int:
    try:
        return whole(1)(value)
    except ValueError as error:
        raise ValueError(f"{key}={value}: {error}") from None
