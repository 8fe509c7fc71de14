"""Decide and set up where each worker's output goes: to the console, to log files, or both.

    shown    logged   stdout                               stderr
    yes      no       the launcher's own, if there is one  a pipe to the relay (a pseudo-terminal, if the
                      worker; else like stderr             launcher's own is a terminal)
    yes      yes      the log file, followed by the relay  the same
    no       yes      the log file                         the same
    no       no       /dev/null                            a pipe to the relay, which keeps only its end

The end of stderr is always kept. For a worker without an error file it is the only error text. If a single worker has
the same file as stdout and stderr (a terminal, or 2>&1), it writes both through one pipe, so that their order is kept.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass
from string import Template
from typing import TypeVar

from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent.model import Assignment
from rdzv.node.cli.options import Options
from rdzv.node.output.folding import Folding
from rdzv.node.output.log_files import ERR, NAMES, OUT, Log, LogDir, append_to, last_bytes, streams_of
from rdzv.node.output.logs_specs import LogsPlugin, Placed
from rdzv.node.output.relay import Copy, Relay, Stream, channel, copy_size
from rdzv.node.output.tail import FILE_BYTES, Tail
from rdzv.node.output.writer import Writer, same_file

PREFIX_TEMPLATE = "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE"

COPY_S = 5.0  # to write the last filtered lines

Key = tuple[int, int]  # local rank, OUT or ERR
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class StreamRouting:
    """Where one stream of one worker goes."""

    shown: bool
    logged: bool


def routings(options: Options, first_rank: int) -> dict[Key, StreamRouting]:
    """Return the routing of each stream. `rank` is the rank of this node's first worker."""
    slots = options.nproc_per_node
    redirects, tees = streams_of(options.redirects, slots), streams_of(options.tee, slots)
    if options.log_dir == os.devnull:  # torchrun's way to ask for no files
        redirects = tees = (0,) * slots
    found = {}
    for local_rank in range(slots):
        wanted = not options.local_ranks_filter or local_rank in options.local_ranks_filter
        for stream in (OUT, ERR):
            quiet = options.console == "rank0" and stream == OUT and first_rank + local_rank > 0
            tee, redirect = bool(tees[local_rank] & stream), bool(redirects[local_rank] & stream)
            shown = wanted and not quiet and (tee or not redirect)
            found[local_rank, stream] = StreamRouting(shown=shown, logged=tee or redirect)
    return found


@dataclass(slots=True)
class Files:
    """The files of a round, which must exist before it. Creating them blocks."""

    plan: dict[Key, StreamRouting]
    error_files: list[str]  # empty texts: none
    logs: dict[Key, Log]
    copies: dict[int, Copy]  # by stream


class Stdio:
    """The output of one node's workers, round after round. All calls belong to one event loop, except those that
    block."""

    def __init__(self, options: Options, environ: Mapping[str, str], stderr: Writer) -> None:
        """`stderr`: the writer for descriptor 2."""
        self._options = options
        self._host = options.node_name
        self._template = options.log_line_prefix_template or environ.get(PREFIX_TEMPLATE) or None
        self._merged = same_file(1, 2)
        self._writers = {OUT: stderr if self._merged else Writer(1, options.node_name), ERR: stderr}
        self._relay = Relay()
        self._streams: dict[Key, Stream] = {}  # of this round
        self._logs: dict[Key, Log] = {}
        self._copies: dict[int, Copy] = {}
        self._handed: list[int] = []  # the workers' ends
        self._kept: frozenset[int] = frozenset()  # local ranks whose workers go on after the last round
        logging = any(routing.logged for routing in routings(options, 0).values())
        wanted = options.log_dir not in (None, os.devnull) or logging
        self._plugin = LogsPlugin(options) if options.logs_specs is not None else None
        self.log_dir = LogDir(options.log_dir, options.run_id or "job") if wanted and self._plugin is None else None

    # ------------------------------------------------------------------------------------------------ a round begins

    def prepare(self, seat: Assignment, scratch: str, envs: Mapping[int, dict[str, str]]) -> Files:
        """Create the directories and files of a round. Without log files, error files are in `scratch`, if it is not
        empty. `envs`: torchrun's variables by local rank, for a plug-in. Blocks. Raises OSError, and ValueError for a
        plug-in that fails."""
        if self._plugin is not None:
            return self._placed(self._plugin.place(envs))
        plan = routings(self._options, seat.first_rank)
        own = "" if seat.is_seat else f"_{seat.round_uid}"  # several set-ups may run beside one round
        attempt = f"{seat.round - 1}{own}"
        if seat.is_seat:
            self._mark_round(seat)
        errors, logs = [], {}
        for local_rank in range(seat.slots):
            if self.log_dir is None:
                errors.append(os.path.join(scratch, f"{seat.round}{own}-{local_rank}-error.json") if scratch else "")
                continue
            directory = self.log_dir.worker(attempt, local_rank)
            errors.append(os.path.join(directory, "error.json"))
            for stream, name in NAMES.items():
                if (routing := plan[local_rank, stream]).logged and local_rank not in self._kept:
                    logs[local_rank, stream] = Log(os.path.join(directory, f"{name}.log"), read=routing.shown)
        filtered = {}
        if self.log_dir is not None and not self._copies:
            directory = self.log_dir.attempt(attempt)
            filtered = {stream: os.path.join(directory, f"filtered_{name}.log") for stream, name in NAMES.items()}
        return Files(plan, errors, logs, self._make_copies(filtered))

    def _placed(self, placed: Placed) -> Files:
        """Create the files of a plug-in."""
        plan = {
            key: StreamRouting(shown=not path or key in placed.teed, logged=path not in ("", os.devnull))
            for key, path in placed.logs.items()
        }
        new = {key: path for key, path in placed.logs.items() if plan[key].logged and key[0] not in self._kept}
        logs = {key: Log(path, read=plan[key].shown) for key, path in new.items()}
        return Files(plan, placed.error_files, logs, self._make_copies({} if self._copies else placed.filtered))

    def _mark_round(self, seat: Assignment) -> None:
        """Write a line to the log files of workers that go on in this round. Blocks."""
        for local_rank, stream in self._logs:
            if local_rank in self._kept:
                rank = seat.first_rank + local_rank
                text = f"--- round {seat.round}: rank {rank} of {seat.world_size} goes on in this process ---\n"
                with contextlib.suppress(OSError), open(self._logs[local_rank, stream].path, "ab") as file:
                    file.write(text.encode())

    def open(self, seat: Assignment, files: Files) -> dict[int, tuple[int, int]]:
        """Return stdout and stderr of each worker to start, by local rank. They stay open until `handed_over`. Opens no
        file on disk. Raises OSError."""
        plan = files.plan
        self._logs = {**self._of_kept(self._logs), **files.logs}
        self._copies = self._copies or files.copies
        speakers = {local_rank for (local_rank, _), routing in plan.items() if routing.shown}
        alone = len(speakers) <= 1 and self._template is None
        handed = {}
        for local_rank in range(seat.slots):
            prefix = None if alone else self._prefix(seat, local_rank)
            if local_rank in self._kept:
                for stream in (OUT, ERR):
                    if prefix is not None and (key := (local_rank, stream)) in self._streams:
                        self._streams[key].rename(prefix)
                continue
            out, err = plan[local_rank, OUT], plan[local_rank, ERR]
            theirs = self._one(local_rank, ERR, err, prefix)
            direct = alone and out == StreamRouting(shown=True, logged=False)
            if direct and self._merged and err == out:
                handed[local_rank] = (theirs, theirs)
            else:
                handed[local_rank] = (1 if direct else self._one(local_rank, OUT, out, prefix), theirs)
        return handed

    def handed_over(self) -> None:
        """Close our copies of the workers' ends, so that the streams end with the workers. Idempotent."""
        handed, self._handed = self._handed, []
        for fd in handed:
            os.close(fd)

    # ------------------------------------------------------------------------------------------------ and ends

    async def caught_up(self, local_rank: int) -> None:
        """Return when all output of this worker so far is in the console's queue."""
        await self._relay.drain(s for (rank, _), s in self._streams.items() if rank == local_rank)

    def shows_errors(self, local_rank: int) -> bool:
        """Return whether the console shows the stderr of this worker."""
        stream = self._streams.get((local_rank, ERR))
        return stream is not None and stream.shown

    def error_log(self, local_rank: int) -> str:
        """Return the path of a worker's log file for stderr. Empty: it has none."""
        log = self._logs.get((local_rank, ERR))
        return log.path if log is not None else ""

    def last_bytes(self, local_rank: int, *, raised: bool = False) -> bytes:
        """Return the end of a worker's stderr. `raised`: an exception may have ended the worker. Await `caught_up`
        before. Blocks."""
        stream, log = self._streams.get((local_rank, ERR)), self._logs.get((local_rank, ERR))
        tail = Tail() if stream is None else stream.tail
        if stream is None and log is not None:
            tail.feed(last_bytes(log.path, FILE_BYTES), 0.0)
        return tail.with_traceback() if raised else tail.last

    async def finish(self, keep: frozenset[int] = frozenset()) -> dict[int, Stream]:
        """Show the rest after the round is over. `keep`: local ranks whose workers go on, and so do their streams and
        files. Return the other streams with held-back output by local rank."""
        self.handed_over()
        self._kept = keep
        kept = self._of_kept(self._streams)
        streams = {key: stream for key, stream in self._streams.items() if key not in kept}
        self._streams = kept
        await self._relay.finish(streams.values())
        copies, self._copies = ({}, self._copies) if keep else (self._copies, {})
        for copy in copies.values():
            with contextlib.suppress(TimeoutError):  # the rest is still being written to a file system that hangs
                await run_blocking(copy.close, within_s=COPY_S)
        return {local_rank: stream for (local_rank, _), stream in streams.items() if stream.folded}

    async def close(self) -> None:
        """Return when stdout is written, or no process reads it. Call it after the last round."""
        await self.finish()
        await self._relay.close()
        if not self._merged:
            self._writers[OUT].close()

    def _of_kept(self, things: dict[Key, T]) -> dict[Key, T]:
        """Return what belongs to workers that go on."""
        return {key: thing for key, thing in things.items() if key[0] in self._kept}

    # ------------------------------------------------------------------------------------------------ one stream

    def _one(self, local_rank: int, stream: int, routing: StreamRouting, prefix: bytes | None) -> int:
        """Return the worker's end of a stream."""
        if routing.logged:
            ours, theirs = self._logs[local_rank, stream].take()
            if ours >= 0:
                self._add(local_rank, stream, self._stream(ours, stream, prefix, follow=True))
            return self._hand(theirs)
        if not routing.shown and stream == OUT:
            return self._hand(os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC))
        ours, theirs = channel(like=stream)
        self._hand(theirs)
        self._add(local_rank, stream, self._stream(ours, stream, prefix, shown=routing.shown))
        return theirs

    def _stream(
        self, fd: int, stream: int, prefix: bytes | None, *, shown: bool = True, follow: bool = False
    ) -> Stream:
        terminal = stream if os.isatty(fd) else None
        if terminal is not None:
            copy_size(terminal, fd, len(prefix or b""))
        writer = self._writers[stream] if shown else None
        # torchrun copies only streams that are teed.
        copy = self._copies.get(stream) if follow else None
        folding = Folding() if shown and stream == ERR and self._options.console == "auto" else None
        return Stream(fd, writer=writer, prefix=prefix, follow=follow, copy=copy, terminal=terminal, folding=folding)

    def _add(self, local_rank: int, name: int, stream: Stream) -> None:
        self._streams[local_rank, name] = stream
        self._relay.add(stream)

    def _hand(self, fd: int) -> int:
        self._handed.append(fd)
        return fd

    def _prefix(self, seat: Assignment, local_rank: int) -> bytes:
        rank = seat.first_rank + local_rank if seat.is_seat else "?"
        if self._template is None:
            text = f"[{self._host}:{rank}] "
        else:
            words = {"role_name": self._options.role, "rank": rank, "local_rank": local_rank}
            text = Template(self._template).safe_substitute(words, hostname=os.uname().nodename)
        return text.encode("utf-8", "backslashreplace")

    def _make_copies(self, paths: Mapping[int, str]) -> dict[int, Copy]:
        texts = {OUT: self._options.duplicate_stdout_filters, ERR: self._options.duplicate_stderr_filters}
        copies = {}
        for stream, wanted in texts.items():
            if stream in paths and any(wanted):
                copies[stream] = Copy(open(append_to(paths[stream]), "ab"), wanted)  # noqa: SIM115  # closed by `finish`
        return copies
