"""What this node runs. A daemon compares it to keep the jobs of different commands apart."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from rdzv.node.schedulers import mpi, slurm

# A script's argument whose value differs between the nodes of one job.
_OF_NODE = re.compile(r"-*(?:\w+\.)*(?:node|machine|group|host)[-_](?:rank|id|index|idx)")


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


def _common(args: Sequence[str]) -> Iterator[str]:
    """Yield the arguments without the number of the node."""
    for before, arg in zip(("", *args), args, strict=False):
        name, _, value = arg.rpartition("=")
        yield name if value.isdecimal() and _OF_NODE.fullmatch(name or before) else arg


def digest_of(*parts: str) -> str:
    """Return a short text that differs if a part does."""
    return hashlib.sha256(b"".join(os.fsencode(part) + b"\0" for part in parts)).hexdigest()[:16]
