"""Readers for the values that only the launchers have. `rendezvousd.common.values` has the others, and the rules."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
import shlex
import signal
from collections.abc import Callable
from typing import TypeVar

from rdzv.net.endpoints import parse_endpoint
from rdzv.node.schedulers import slurm
from rendezvousd.common.values import COUNT_MAX, choice, is_whole, seconds

T = TypeVar("T")

EXIT_CODE_MAX = 255
NAME_MAX_BYTES = 256  # the daemon's limit for names, labels and tokens
LOGS_SPECS = "torchrun.logs_specs"  # the group of entry points
_STREAMS = re.compile(r"[0-3]|[0-9]+:[0-3](,[0-9]+:[0-3])*")


class QuotedValueError(ValueError):
    """The text quotes the wrong value, so the caller does not repeat it."""


def quoting(reader: Callable[[str], T]) -> Callable[[str], T]:
    """Adapt a parser whose errors quote the value, or the wrong part of it."""

    def read(text: str) -> T:
        try:
            return reader(text)
        except ValueError as error:
            raise QuotedValueError(str(error)) from None

    return read


def as_timeout(text: str) -> float:
    if not (value := seconds()(text)):
        raise ValueError("expected more than 0 seconds")
    return value


def as_timeout_or_auto(text: str) -> float:
    """Return a number of seconds above 0. The caller has read the other value, "auto"."""
    try:
        return as_timeout(text)
    except ValueError as error:
        raise ValueError(f"{error}, or auto") from None


def as_seconds_or_auto(text: str) -> float:
    """Return a number of seconds, which may be 0. The caller has read the other value, "auto"."""
    try:
        return seconds()(text)
    except ValueError as error:
        raise ValueError(f"{error}, or auto") from None


def as_bandwidth(text: str) -> float | None:
    """Return the bytes a second of a rate in MB/s. None: auto."""
    if text == "auto":
        return None
    if not re.fullmatch(r"[0-9]{1,7}(\.[0-9]{1,3})?", text):
        raise ValueError("expected a number of megabytes a second, or auto")
    return float(text) * 1e6


def as_text(text: str) -> str:
    if not text:
        raise ValueError("expected a value")
    return text


def as_folder(text: str) -> str:
    """Return an absolute path, without any disk access."""
    if "://" in text:
        raise ValueError("expected a folder, not a URL")
    return os.path.abspath(as_text(text))


def as_checkpoint_dir(text: str) -> str:
    if "://" in text:
        raise ValueError("expected a path on a mounted file system")
    return os.path.abspath(os.path.expanduser(as_text(text)))


def as_words(text: str) -> tuple[str, ...]:
    """Split the text as a shell does."""
    try:
        words = tuple(shlex.split(text))
    except ValueError as error:
        raise ValueError(f"expected words as in a shell ({str(error).lower()})") from None
    if not words:
        raise ValueError("expected at least one word, such as '--resume {}'")
    return words


def as_name(text: str) -> str:
    """Return a text that is sent to the daemon. An empty one counts as not given."""
    try:
        size = len(text.encode())
    except UnicodeEncodeError:  # bytes that are not UTF-8
        raise ValueError("expected UTF-8") from None
    if size > NAME_MAX_BYTES:
        raise ValueError(f"{size} bytes long; expected at most {NAME_MAX_BYTES}")
    if not text.isprintable():
        raise ValueError("expected printable characters only")
    return text


def as_file(text: str) -> str:
    if not os.access(text, os.R_OK):
        raise ValueError("no such file, or it cannot be read")
    return text


def as_address(text: str) -> str:
    endpoint = quoting(lambda text: parse_endpoint(text, default_port=0))(text)
    if endpoint.port:
        raise ValueError("expected a host name or address without a port")
    is_many = False
    with contextlib.suppress(ValueError):  # not a literal address but a name
        literal = ipaddress.ip_address(endpoint.host)
        is_many = literal.is_unspecified or literal.is_multicast
    if is_many:
        raise ValueError("expected an address of this host only")
    return endpoint.host


def as_port_range(text: str) -> tuple[int, int]:
    low, _, high = text.partition("-")
    if not (is_whole(low) and is_whole(high) and 1 <= int(low) <= int(high) <= 65535):
        raise ValueError("expected LOW-HIGH, two ports from 1 to 65535")
    return int(low), int(high)


def as_nnodes(text: str) -> tuple[int, int]:
    parts = text.strip().split(":")
    if len(parts) > 2 or not all(map(is_whole, parts)) or int(parts[0]) < 1 or int(parts[-1]) > COUNT_MAX:
        raise ValueError("expected N or MIN:MAX, whole numbers of at least 1")
    low, high = int(parts[0]), int(parts[-1])
    if low > high:
        raise ValueError(f"the minimum {low} is above the maximum {high}; expected MIN:MAX")
    return low, high


def as_drain_notices(text: str) -> str:
    source = choice("aws", "gcp", "slurm")(text)
    if source == "slurm" and not slurm.has_scontrol():
        raise ValueError("the program scontrol of Slurm is not on PATH here, so the state of this node cannot be read")
    return source


def as_signals(text: str) -> tuple[str, ...]:
    names = tuple(f"SIG{name.strip().removeprefix('SIG')}" for name in text.split(",") if name.strip())
    for name in names:
        if name not in signal.Signals.__members__:
            raise ValueError(f"{name} is not a signal; expected names like SIGTERM,SIGUSR1")
        if name in ("SIGKILL", "SIGSTOP"):
            raise ValueError(f"{name} cannot be handled")
    return names


def as_logs_specs(text: str) -> str:
    from importlib.metadata import entry_points  # slow to import, and rarely needed

    found = sorted(entry_points(group=LOGS_SPECS).names)
    if text not in found:
        expected = f"expected {' or '.join(found)}" if found else "no installed package has one"
        raise ValueError(f"not an entry point in the group {LOGS_SPECS}; {expected}")
    return text


def as_streams(text: str) -> str:
    if not _STREAMS.fullmatch(text):
        raise ValueError("expected 0 (none), 1 (stdout), 2 (stderr), 3 (both), or LOCAL_RANK:STREAMS,... like 0:3,1:1")
    return text


def as_ranks(text: str) -> tuple[int, ...]:
    found = [rank.strip() for rank in text.split(",")]
    if not all(is_whole(rank) for rank in found):
        raise ValueError("expected local ranks, like 0,1,2")
    return tuple(int(rank) for rank in found)


def as_exit_codes(text: str) -> frozenset[int]:
    """Return the codes of a list like 2,64-78."""
    found: set[int] = set()
    for part in text.split(","):
        first, dash, last = (word.strip() for word in part.partition("-"))
        last = last if dash else first
        if not is_whole(first) or not is_whole(last) or not 1 <= int(first) <= int(last) <= EXIT_CODE_MAX:
            raise ValueError(f"expected exit codes from 1 to {EXIT_CODE_MAX} and ranges, like 2,64-78")
        found.update(range(int(first), int(last) + 1))
    return frozenset(found)


def as_modules(text: str) -> tuple[str, ...]:
    names = tuple(name.strip() for name in text.split(",") if name.strip())
    for name in names:
        if not all(part.isidentifier() for part in name.split(".")):
            raise ValueError(f"{name!r} is not a module name; expected names like torch.fx,numpy")
    return names


def as_filters(text: str) -> tuple[str, ...]:
    """Return the texts between commas. A comma within a text is written twice."""
    return tuple(part.replace("\0", ",") for part in text.replace(",,", "\0").split(","))
