"""Convert single values of the command line. An invalid value raises a UsageError that names the expected one."""

from __future__ import annotations

import contextlib
import dataclasses
import ipaddress
import re
import shutil
import signal
from collections.abc import Callable, Mapping
from typing import Any, Literal, TypeVar

from rdzv.net.endpoints import parse_endpoint
from rdzv.node.cli.arguments import Given, UsageError
from rdzv.node.cli.rdzv_conf import NAME_MAX_BYTES

T = TypeVar("T")

COUNT_MAX = 2**31 - 1  # sent as 32 bits
SECONDS_MAX = (2**32 - 1) // 1000  # sent as 32 bits of milliseconds
EXIT_CODE_MAX = 255
LOGS_SPECS = "torchrun.logs_specs"  # the group of entry points
_STREAMS = re.compile(r"[0-3]|[0-9]+:[0-3](,[0-9]+:[0-3])*")


def option(default: T, reader: Callable[[Given], T]) -> T:
    """Return a field of a dataclass for the option with the field's name, without the `_s` of a duration."""
    return dataclasses.field(default=default, metadata={"reader": reader})


class Values:
    """The given texts, converted one by one."""

    def __init__(self, given: Mapping[str, Given]) -> None:
        self.given = given

    def take(self, dest: str, default: T, reader: Callable[[Given], T]) -> T:
        found = self.given.get(dest)
        return default if found is None else reader(found)

    def take_fields(self, kind: type[Any]) -> dict[str, Any]:
        """Return the values of the fields of this dataclass that are an `option`."""
        return {
            it.name: self.take(it.name.removesuffix("_s"), it.default, it.metadata["reader"])
            for it in dataclasses.fields(kind)
            if "reader" in it.metadata
        }

    def flag(self, dest: str) -> bool:
        return self.take(dest, False, as_flag)

    def text(self, dest: str) -> str:
        """Return the text without surrounding space, or "" if none was given."""
        found = self.given.get(dest)
        return "" if found is None else found.text.strip()


def reading(reader: Callable[[str], T]) -> Callable[[Given], T]:
    """Return a reader for `Given`. `reader` raises ValueError with a text that names the value."""

    def read_given(given: Given) -> T:
        try:
            return reader(given.text)
        except ValueError as error:
            raise UsageError(f"{given.source}: {error}") from None

    return read_given


def as_whole(low: int, high: int = COUNT_MAX) -> Callable[[Given], int]:
    def read_given(given: Given) -> int:
        text = given.text.strip()
        if not is_whole(text) or not low <= int(text) <= high:
            bounds = f"of at least {low}" if high == COUNT_MAX else f"from {low} to {high}"
            given.refuse(f"expected a whole number {bounds}")
        return int(text)

    return read_given


def is_whole(text: str) -> bool:
    # int() alone also accepts "1_000", "+1" and digits of other scripts. The length keeps the text below Python's own
    # limit for digits.
    return text.isascii() and text.isdigit() and len(text) <= 12


def as_flag(given: Given) -> bool:
    if not is_whole(given.text.strip()):
        given.refuse("expected 1 or 0")
    return int(given.text) != 0


def as_seconds(given: Given) -> float:
    try:
        value = float(given.text)
    except ValueError:
        value = -1.0
    if not 0 <= value <= SECONDS_MAX:
        given.refuse(f"expected seconds from 0 to {SECONDS_MAX}")
    return value


def as_timeout(given: Given) -> float:
    """Return a number of seconds above 0."""
    value = as_seconds(given)
    if not value:
        given.refuse("expected more than 0 seconds")
    return value


def as_hang_timeout(given: Given) -> float:
    """Return a number of seconds above 0. The caller has read the other value, "auto"."""
    try:
        return as_timeout(given)
    except UsageError as error:
        raise UsageError(f"{error}, or auto") from None


def uninterruptible_limit(environ: Mapping[str, str]) -> float | None:
    """Return how many seconds a worker may be in uninterruptible sleep. None: no limit, as torch reads the variable."""
    try:
        value = float(environ.get("TORCHELASTIC_UNINTERRUPTIBLE_STATE_TIMEOUT", ""))
    except ValueError:
        return None
    return value if value > 0 else None


def as_choice(*choices: str) -> Callable[[Given], str]:
    def read_given(given: Given) -> str:
        if given.text not in choices:
            given.refuse(f"expected {', '.join(choices[:-1])} or {choices[-1]}")
        return given.text

    return read_given


def as_text(given: Given) -> str:
    if not given.text:
        given.refuse("expected a value")
    return given.text


def as_name(given: Given) -> str:
    """Return a text that is sent to the daemon. An empty one counts as not given."""
    try:
        size = len(given.text.encode())
    except UnicodeEncodeError:  # bytes that are not UTF-8
        raise UsageError(f"{given.source}={given.text}: expected UTF-8") from None
    if size > NAME_MAX_BYTES:
        raise UsageError(f"{given.source}={given.text[:40]}...: {size} bytes long; expected at most {NAME_MAX_BYTES}")
    if not given.text.isprintable():
        raise UsageError(f"{given.source}={given.text}: expected printable characters only")
    return given.text


def as_address(given: Given) -> str:
    endpoint = reading(lambda text: parse_endpoint(text, default_port=0))(given)
    if endpoint.port:
        given.refuse("expected a host name or address without a port")
    with contextlib.suppress(ValueError):  # not a literal address but a name
        literal = ipaddress.ip_address(endpoint.host)
        if literal.is_unspecified or literal.is_multicast:
            given.refuse("expected an address of this host only")
    return endpoint.host


def as_nnodes(given: Given) -> tuple[int, int]:
    parts = given.text.strip().split(":")
    if len(parts) > 2 or not all(is_whole(part) for part in parts):
        given.refuse("expected N or MIN:MAX, whole numbers of at least 1")
    low, high = int(parts[0]), int(parts[-1])
    if low < 1 or high > COUNT_MAX:
        given.refuse("expected N or MIN:MAX, whole numbers of at least 1")
    if low > high:
        given.refuse(f"the minimum {low} is above the maximum {high}; expected MIN:MAX")
    return low, high


def as_drain_notices(given: Given) -> str:
    source = as_choice("aws", "gcp", "slurm")(given)
    if source == "slurm" and shutil.which("scontrol") is None:
        given.refuse("the program scontrol of Slurm is not on PATH here, so the state of this node cannot be read")
    return source


def as_recovery(given: Given) -> Literal["process", "inprocess"]:
    return "inprocess" if as_choice("process", "inprocess")(given) == "inprocess" else "process"


def as_on_daemon_loss(given: Given) -> Literal["continue", "stop"]:
    if given.text == "stop":
        return "stop"
    if given.text != "continue":
        given.refuse("expected continue or stop")
    return "continue"


def as_console(given: Given) -> Literal["auto", "all", "rank0"]:
    if given.text == "rank0":
        return "rank0"
    if given.text == "all":
        return "all"
    if given.text != "auto":
        given.refuse("expected auto, all or rank0")
    return "auto"


def as_signals(given: Given) -> tuple[str, ...]:
    names = tuple(f"SIG{name.strip().removeprefix('SIG')}" for name in given.text.split(",") if name.strip())
    for name in names:
        if name not in signal.Signals.__members__:
            given.refuse(f"{name} is not a signal; expected names like SIGTERM,SIGUSR1")
        if name in ("SIGKILL", "SIGSTOP"):
            given.refuse(f"{name} cannot be handled")
    return names


def as_logs_specs(given: Given) -> str:
    from importlib.metadata import entry_points  # slow to import, and rarely needed

    found = sorted(entry_points(group=LOGS_SPECS).names)
    if given.text not in found:
        expected = f"expected {' or '.join(found)}" if found else "no installed package has one"
        given.refuse(f"not an entry point in the group {LOGS_SPECS}; {expected}")
    return given.text


def as_streams(given: Given) -> str:
    if not _STREAMS.fullmatch(given.text):
        given.refuse("expected 0 (none), 1 (stdout), 2 (stderr), 3 (both), or LOCAL_RANK:STREAMS,... like 0:3,1:1")
    return given.text


def as_ranks(given: Given) -> tuple[int, ...]:
    found = [rank.strip() for rank in given.text.split(",")]
    if not all(is_whole(rank) for rank in found):
        given.refuse("expected local ranks, like 0,1,2")
    return tuple(int(rank) for rank in found)


def as_exit_code_style(given: Given) -> Literal["rdzvrun", "torchrun"]:
    if given.text == "torchrun":
        return "torchrun"
    if given.text != "rdzvrun":
        given.refuse("expected rdzvrun or torchrun")
    return "rdzvrun"


def as_exit_codes(given: Given) -> frozenset[int]:
    """Return the codes of a list like 2,64-78."""
    found: set[int] = set()
    for part in given.text.split(","):
        first, dash, last = (word.strip() for word in part.partition("-"))
        last = last if dash else first
        if not is_whole(first) or not is_whole(last) or not 1 <= int(first) <= int(last) <= EXIT_CODE_MAX:
            given.refuse(f"expected exit codes from 1 to {EXIT_CODE_MAX} and ranges, like 2,64-78")
        found.update(range(int(first), int(last) + 1))
    return frozenset(found)


def as_modules(given: Given) -> tuple[str, ...]:
    names = tuple(name.strip() for name in given.text.split(",") if name.strip())
    for name in names:
        if not all(part.isidentifier() for part in name.split(".")):
            given.refuse(f"{name!r} is not a module name; expected names like torch.fx,numpy")
    return names


def as_filters(given: Given) -> tuple[str, ...]:
    """Return the texts between commas. A comma within a text is written twice."""
    return tuple(part.replace("\0", ",") for part in given.text.replace(",,", "\0").split(","))
