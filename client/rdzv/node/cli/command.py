"""What this node runs. A daemon compares it to keep the jobs of different commands apart."""

from __future__ import annotations

import hashlib
import os
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from rdzv.node.schedulers import mpi, slurm
from rendezvousd.common.program import WORDS_MAX

# A script's argument whose value differs between the nodes of one job.
_OF_NODE = re.compile(r"-*(?:\w+\.)*(?:node|machine|group|host)[-_](?:rank|id|index|idx)")
# The name of an option, or of a setting before its value. No other word is shown, because it may be a secret.
_OPTION = re.compile(r"--[a-z][\w.-]{0,40}(?==|$)|[A-Za-z_][\w.]{0,40}(?==[^=])", re.ASCII)
_STAMP = re.compile(r"\d+(?:[-_.:/Thms ]{1,2}\d+)*", re.ASCII)
_STAMP_FORMATS = ("%Y%m%d", "%y%m%d", "%m%d%Y", "%d%m%Y", "%m%d%y", "%d%m%y", "%m%d", "")  # before the time of day
STAMP_AGE_S = 120  # a launch file may take this long between its `date` and the launcher


@dataclass(frozen=True, slots=True)
class EntryPoint:
    """What the workers of a node run, as the user has named it."""

    kind: Literal["script", "module", "program"]
    name: str
    args: Sequence[str]

    def digest(self) -> bytes:
        """Return the SHA-256 of the kind, the base name and the arguments. It shows whether nodes differ."""
        digest = hashlib.sha256()
        for part in (self.kind, self.name if self.kind == "module" else os.path.basename(self.name), *self.args):
            data = os.fsencode(part)
            digest.update(b"%d:" % len(data) + data)  # lengths, so that no two lists have the same bytes
        return digest.digest()

    @property
    def words(self) -> tuple[str, ...]:
        """Return the part of the command line that names it."""
        return (*["-m"] * (self.kind == "module"), self.name, *self.args) if self.name else ()

    def lineage(self, job: str, directory: str) -> str:
        """Return a name for this command in all attempts of a scheduler's job. `directory`: the working directory."""
        return digest_of(job, self.kind, os.path.normpath(os.path.join(directory, self.name)), *_common(self.args))


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    """See Command in rendezvous.proto."""

    script: str = ""
    arguments: str = ""
    directory: str = ""
    step: str = ""
    own_run_id: str = ""
    timeless: str = ""
    whole_step: str = ""
    words: str = ""


def describe(
    script: str, args: Sequence[str] | None, *, directory: str, step: str, shared_run_id: str | None
) -> Command:
    """Return the command of a node. `args`: None if they may differ between nodes. `directory`: the working directory.
    `shared_run_id`: the run id, if other commands may have it too."""
    folder, name = os.path.split(os.path.normpath(os.path.join(directory, script)))
    arguments = "" if args is None else digest_of(*_common(args))
    suffix = digest_of(name, step) if step else digest_of(name, arguments, folder)
    return Command(
        script=digest_of(name),
        arguments=arguments,
        directory=digest_of(folder),
        step=step,
        words="" if args is None else _words(list(_common(args))),
        own_run_id="" if shared_run_id is None else f"{shared_run_id}-{suffix[:8]}",
    )


def working_directory() -> str:
    """Return the working directory, or an empty text if it was removed."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def scheduler_step(environ: Mapping[str, str]) -> str:
    """Return the id of the call of `srun` or `mpirun` that has started this node and others. Empty: there is none."""
    parts = mpi.shared_call(environ) or slurm.shared_call(environ)
    return digest_of(*parts) if parts else ""


def _words(args: Sequence[str]) -> str:
    """Return each argument as its option and a digest that is too short to confirm a guess. The script is number 0."""
    words, before = [":"], ""
    for arg in args:
        own = found[0] if (found := _OPTION.match(arg)) else ""
        words.append(f"{own or before}:{digest_of(arg)[:4]}")
        before = own if own == arg else ""
    text = " ".join(words)
    return text if len(text) <= WORDS_MAX else text[:WORDS_MAX].rpartition(" ")[0]


def timeless_digest(args: Sequence[str], now: float) -> str:
    """Return a digest of the arguments without a time of the last minutes, as `$(date ...)` gives each node its own.
    Empty: they have none. `now`: in Unix time."""
    words = list(_common(args))
    if not any(sum(map(str.isdigit, word)) >= 6 for word in words):
        return ""
    instants = range(int(now) - STAMP_AGE_S, int(now) + 1)
    stamps = set(map(str, instants))
    for moment in {convert(it) for it in instants for convert in (time.localtime, time.gmtime)}:
        for day in _STAMP_FORMATS:
            stamps.update(time.strftime(day + hour, moment) for hour in ("%H%M%S", "%H%M") if day or hour == "%H%M%S")

    def without_time(found: re.Match[str]) -> str:
        runs = re.findall(r"\d+", found[0])
        spans = ((first, last) for first in range(len(runs)) for last in range(min(len(runs), first + 6), first, -1))
        span = next((it for it in spans if "".join(runs[slice(*it)]) in stamps), None)
        return found[0] if span is None else "\1".join([*runs[: span[0]], "\2", *runs[span[1] :]])

    timeless = [_STAMP.sub(without_time, word) for word in words]
    return "" if timeless == words else digest_of(*timeless)


def _common(args: Sequence[str]) -> Iterator[str]:
    """Yield the arguments without the number of the node."""
    for before, arg in zip(("", *args), args, strict=False):
        name, _, value = arg.rpartition("=")
        yield name if value.isdecimal() and _OF_NODE.fullmatch(name or before) else arg


def digest_of(*parts: str) -> str:
    """Return a short text that differs if a part does."""
    return hashlib.sha256(b"".join(os.fsencode(part) + b"\0" for part in parts)).hexdigest()[:16]
