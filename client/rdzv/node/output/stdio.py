"""Decide and set up where each worker's output goes: to the console, to log files, or both.

    shown    logged   stdout                               stderr
    yes      no       the launcher's own, if the job has   a pipe to the relay (a pseudo-terminal, if the
                      one worker and it is no file; else   launcher's own is a terminal)
                      like stderr
    any      yes      a pipe to the relay                  the same
    no       no       a pipe; only its end is kept         a pipe to the relay, which keeps only its end

The end of stderr is always kept. For a worker without an error file it is the only error text. If a single worker has
the same file as stdout and stderr (a terminal, or 2>&1), it writes both through one pipe, so that their order is kept.
On a terminal, so does each of several workers, unless it has log files.

A stdout that is no terminal, and not the file of stderr, gets a prefix only if an option asks for one.

A worker's error file is in its log directory, because scripts find that directory by this path. If the directory is
full or hangs, the next workers get error files in the launcher's temporary directory, which are copied after the round.
"""

from __future__ import annotations

import os
import select
import stat
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from string import Template
from typing import TypeVar

from rdzv.node import messages
from rdzv.node.agent.model import Assignment
from rdzv.node.cli.options import Options
from rdzv.node.output.folding import Folding
from rdzv.node.output.kept_lines import OutputMemory
from rdzv.node.output.log_files import ERR, NAMES, OUT, LogDir, streams_of
from rdzv.node.output.log_writer import LogFile
from rdzv.node.output.logs_specs import LogsPlugin
from rdzv.node.output.losses import Losses
from rdzv.node.output.orphans import pass_on
from rdzv.node.output.relay import FilteredCopy, Relay, Stream, channel, copy_size, pipe
from rdzv.node.output.tail import StreamTail
from rdzv.node.output.writer import StreamWriter, same_file, stdout_is_data
from rdzv.node.processes.scratch import location

PREFIX_TEMPLATE = "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE"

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
class RoundFiles:
    """The paths of the files of a round."""

    plan: dict[Key, StreamRouting]
    error_files: list[str]  # empty texts: none
    logs: Mapping[Key, str]
    filtered: Mapping[int, str]  # by stream


class Stdio:
    """The output of one node's workers, round after round. All calls belong to one event loop."""

    def __init__(
        self,
        options: Options,
        environ: Mapping[str, str],
        stderr: StreamWriter,
        warn: Callable[[str], None],
        on_output: Callable[[int, int, bytes], None] | None = None,
    ) -> None:
        """`stderr`: the writer for descriptor 2. `warn` may be called in any thread. `on_output`: as for
        OutputMemory."""
        self.memory = OutputMemory(on_output)
        self._warn = warn
        self._options = options
        self._host = options.node_name
        self._template = options.log_line_prefix_template or environ.get(PREFIX_TEMPLATE) or None
        self._merged = same_file(1, 2)
        stdout = stderr if self._merged else StreamWriter(1, options.node_name)
        self._is_data = stdout_is_data()
        self._losses = Losses(warn)
        self._writers = {OUT: stdout, ERR: stderr}
        mode = os.fstat(1).st_mode
        self._has_reader = stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)
        self.known_error = 0  # for the streams of the next workers; see Folding
        self._relay = Relay()
        self._streams: dict[Key, Stream] = {}  # of this round
        self._folders: list[str] = []  # of this round's workers; empty: there is no log directory
        self._copies: dict[int, FilteredCopy] = {}
        self._handed: list[int] = []  # the workers' ends
        self._kept: frozenset[int] = frozenset()  # local ranks whose workers go on after the last round
        self._may_go_on = False  # the streams of the last round, for the background
        logging = any(routing.logged for routing in routings(options, 0).values())
        self._has_folders = options.log_dir not in (None, os.devnull) or logging
        self._has_moved_error_files = False
        self._plugin = LogsPlugin(options) if options.logs_specs is not None else None
        self.log_dir = LogDir(options.log_dir, options.run_id or "job", warn)

    # ------------------------------------------------------------------------------------------------ a round begins

    async def prepare(self, seat: Assignment, scratch: str, envs: Mapping[int, dict[str, str]]) -> RoundFiles:
        """Choose the files of a round. `scratch`: the directory for error files if no log directory works; empty:
        there is none. `envs`: torchrun's variables by local rank, for a plug-in. Raises ValueError for a plug-in that
        fails."""
        own = "" if seat.is_seat else f"_{seat.round_uid}"  # several set-ups may run beside one round
        if seat.is_seat:
            await self._mark_round(seat)
        self._folders = []
        files = await self._of_plugin(envs) or self._as_torchrun(seat, f"{seat.round - 1}{own}", scratch)
        places = files.error_files
        is_usable = all(places) and await self.log_dir.check()
        if scratch and not is_usable:
            if all(places) and not self._has_moved_error_files:
                self._has_moved_error_files = True
                self._warn("TORCHELASTIC_ERROR_FILE is in a temporary folder until the log folder works again")
            files.error_files = [f"{scratch}/{seat.round}{own}-{rank}-error.json" for rank in range(seat.slots)]
            pairs = zip(files.error_files, places, strict=True)
            self.log_dir.expect_error_files({source: place for source, place in pairs if place})
        return files

    def _as_torchrun(self, seat: Assignment, attempt: str, scratch: str) -> RoundFiles:
        plan = routings(self._options, seat.first_rank)
        if not self._has_folders:
            return RoundFiles(plan, [""] * seat.slots, {}, {})
        directory = self.log_dir.attempt(attempt, os.path.dirname(scratch) or location())
        self._folders = [f"{directory}/{local_rank}" for local_rank in range(seat.slots)]
        for folder in self._folders:
            self.log_dir.create(f"{folder}/")
        return RoundFiles(
            plan,
            error_files=[f"{folder}/error.json" for folder in self._folders],
            logs={(rank, stream): f"{directory}/{rank}/{NAMES[stream]}.log" for rank, stream in plan},
            filtered={stream: f"{directory}/filtered_{name}.log" for stream, name in NAMES.items()},
        )

    async def _of_plugin(self, envs: Mapping[int, dict[str, str]]) -> RoundFiles | None:
        """Return the files that the plug-in chooses. None: there is no plug-in, or its file system fails."""
        if self._plugin is None:
            return None
        try:
            placed = await self._plugin.place(envs)
        except OSError as error:
            self._warn(f"--logs-specs is not used in this round: {messages.problem(error)}")
            return None
        plan = {
            key: StreamRouting(shown=not path or key in placed.teed, logged=path not in ("", os.devnull))
            for key, path in placed.logs.items()
        }
        return RoundFiles(plan, placed.error_files, placed.logs, placed.filtered)

    async def _mark_round(self, seat: Assignment) -> None:
        """Write a line to the log files of workers that go on in this round."""
        for (local_rank, _), stream in self._of_kept(self._streams).items():
            if stream.log is not None:
                await self._relay.drain([stream])
                rank = seat.first_rank + local_rank
                text = f"--- round {seat.round}: rank {rank} of {seat.world_size} goes on in this process ---\n"
                stream.log.write(text.encode())

    def open(self, seat: Assignment, files: RoundFiles) -> dict[int, tuple[int, int]]:
        """Return stdout and stderr of each worker to start, by local rank. They stay open until `handed_over`. Opens no
        file on disk. Raises OSError."""
        plan = files.plan
        self._copies = self._copies or self._make_copies(files.filtered)
        speakers = {local_rank for (local_rank, _), routing in plan.items() if routing.shown}
        alone = len(speakers) <= 1 and self._template is None and not self._options.hosts
        # A full disk must not end the training, so the relay writes to a file.
        is_file = not self._has_reader and not self._writers[OUT].is_terminal
        may_be_direct = seat.world_size == 1 and not (is_file or self._options.step_pattern or seat.service)
        if seat.is_seat:
            self.memory.begin_round(seat.round, seat.first_rank, seat.slots)
        handed = {}
        for local_rank in range(seat.slots):
            out, err = plan[local_rank, OUT], plan[local_rank, ERR]
            prefixes = {it: self._prefix(seat, local_rank, it, plan[local_rank, it], alone=alone) for it in (OUT, ERR)}
            if local_rank in self._kept:
                for stream, prefix in prefixes.items():
                    if prefix is not None and (key := (local_rank, stream)) in self._streams:
                        self._streams[key].rename(prefix)
                continue
            is_one_terminal = self._merged and self._writers[ERR].is_terminal
            is_only_shown = out == StreamRouting(shown=True, logged=False)
            is_shared = is_only_shown and err == out and self._merged and (alone or is_one_terminal)
            theirs = self._one(local_rank, ERR, files, prefixes[ERR], is_stdout=is_shared)
            direct = alone and is_only_shown and may_be_direct
            if is_shared:
                handed[local_rank] = (theirs, theirs)
            else:
                own = 1 if direct else self._one(local_rank, OUT, files, prefixes[OUT], is_stdout=True)
                handed[local_rank] = (own, theirs)
                self.memory.lacks_stdout = direct
        return handed

    def handed_over(self) -> None:
        """Close our copies of the workers' ends, so that the streams end with the workers. Idempotent."""
        handed, self._handed = self._handed, []
        for fd in handed:
            os.close(fd)

    def holds_workers(self) -> bool:
        """Return whether a worker that prints must wait for the reader of the console."""
        if self.memory.lacks_stdout and self._has_reader and not select.select((), (1,), (), 0)[1]:
            return True
        return any(writer.is_full for writer in self._writers.values())

    def hurry(self) -> None:
        """See StreamWriter.hurry."""
        self._writers[OUT].hurry()

    @property
    def loss(self) -> str:
        """Why stdout lacks output of the workers. Empty: it does not."""
        return self._losses.of_stdout

    # ------------------------------------------------------------------------------------------------ and ends

    async def caught_up(self, local_rank: int) -> None:
        """Return when all output of this worker so far is in the console's queue."""
        await self._relay.drain(s for (rank, _), s in self._streams.items() if rank == local_rank)

    def shows_errors(self, local_rank: int) -> bool:
        """Return whether the console shows the stderr of this worker."""
        stream = self._streams.get((local_rank, ERR))
        return stream is not None and stream.shown

    def save_stack(self, local_rank: int, text: str) -> None:
        """Append to a worker's stack.txt, if it has a log directory. Any thread may call this."""
        folders = self._folders
        if local_rank < len(folders):
            self.log_dir.create(f"{folders[local_rank]}/stack.txt").close(text.encode(errors="replace"))

    def last_bytes(self, local_rank: int, *, raised: bool = False) -> bytes:
        """Return the end of a worker's stderr. `raised`: an exception may have ended the worker. Await `caught_up`
        before."""
        stream = self._streams.get((local_rank, ERR))
        tail = StreamTail() if stream is None else stream.tail
        return tail.with_traceback() if raised else tail.last

    async def finish(self, keep: frozenset[int] = frozenset(), *, may_go_on: bool = False) -> dict[int, Stream]:
        """Show the rest after the round is over. `keep`: local ranks whose workers go on, and so do their streams and
        files. Return the other streams with held-back output by local rank. `may_go_on`: so does a stream that a
        process in the background has open."""
        self.handed_over()
        self._kept = keep
        kept = self._of_kept(self._streams)
        self._may_go_on = may_go_on
        if may_go_on:
            await self._relay.drain(self._streams.values())
            kept |= {key: stream for key, stream in self._streams.items() if not stream.ended}
        streams = {key: stream for key, stream in self._streams.items() if key not in kept}
        self._streams = kept
        await self._relay.finish(streams.values())
        copies, self._copies = ({}, self._copies) if keep else (self._copies, {})
        for copy in copies.values():
            copy.close()
        await self.log_dir.collect_error_files()
        return {local_rank: stream for (local_rank, _), stream in streams.items() if stream.folded}

    async def close(self, *, has_background: bool = False) -> None:
        """Return when stdout is written, or its reader is given up. Call it after the last round. `has_background`:
        processes go on, which may still write."""
        last = dict(self._streams) if self._may_go_on else {}
        if has_background:
            await self._relay.hand_over(last.values())
        await self.finish()
        for stream in last.values():
            stream.unfold()
        await self._relay.close()
        await self.log_dir.close()
        await self._writers[OUT].flush()
        if not self._merged:
            self._writers[OUT].close()
        for (_, name), stream in last.items():
            if stream.orphan_fd >= 0:
                pass_on(stream.orphan_fd, name if stream.shown else None, stream.log.path if stream.log else "")

    def _of_kept(self, things: dict[Key, T]) -> dict[Key, T]:
        """Return what belongs to workers that go on."""
        return {key: thing for key, thing in things.items() if key[0] in self._kept}

    # ------------------------------------------------------------------------------------------------ one stream

    def _one(self, local_rank: int, stream: int, files: RoundFiles, prefix: bytes | None, *, is_stdout: bool) -> int:
        """Return the worker's end of a stream. `is_stdout`: the worker gets it as that, perhaps as stderr too."""
        routing = files.plan[local_rank, stream]
        # On a terminal, a worker would write colours into its log.
        is_pipe = routing.logged or (stream == OUT and not routing.shown)
        ours, theirs = pipe() if is_pipe else channel(like=stream)
        self._hand(theirs)
        log = self.log_dir.create(files.logs[local_rank, stream]) if routing.logged else None
        self._add(local_rank, stream, self._stream(ours, stream, prefix, log, shown=routing.shown, is_stdout=is_stdout))
        return theirs

    def _stream(
        self, fd: int, stream: int, prefix: bytes | None, log: LogFile | None, *, shown: bool, is_stdout: bool
    ) -> Stream:
        reporters = self._losses.watch(is_stdout=is_stdout, is_shown=shown, is_logged=log is not None)
        if log is not None:
            log.on_loss = reporters.log
        terminal = stream if os.isatty(fd) else None
        if terminal is not None:
            copy_size(terminal, fd, len(prefix or b""))
        writer = self._writers[stream] if shown else None
        # torchrun copies only streams that are teed.
        copy = self._copies.get(stream) if shown and log is not None else None
        folding = Folding(self.known_error) if shown and stream == ERR and self._options.console == "auto" else None
        return Stream(
            fd,
            writer=writer,
            prefix=prefix,
            log=log,
            copy=copy,
            terminal=terminal,
            folding=folding,
            keeps_tail=stream == ERR,
            is_exact=prefix == b"",
            on_loss=reporters.console,
        )

    def _add(self, local_rank: int, name: int, stream: Stream) -> None:
        self._streams[local_rank, name] = stream
        stream.on_output = partial(self.memory.feed, local_rank, name)
        self._relay.add(stream)

    def _hand(self, fd: int) -> int:
        self._handed.append(fd)
        return fd

    def _prefix(
        self, seat: Assignment, local_rank: int, stream: int, routing: StreamRouting, *, alone: bool
    ) -> bytes | None:
        """Return the prefix of a stream's lines. None: it has none, and no other worker's lines come between them."""
        rank = seat.first_rank + local_rank if seat.is_seat else "?"
        if self._template is not None:
            words = {"role_name": self._options.role, "rank": rank, "local_rank": local_rank}
            text = Template(self._template).safe_substitute(words, hostname=os.uname().nodename)
        elif not alone and not (stream == OUT and self._is_data):
            text = f"[{self._host}:{rank}] "
        elif routing.shown and routing.logged:
            text = f"[{self._options.role}{local_rank}]:"  # torchrun's, for --tee
        else:
            return None if alone else b""
        return text.encode("utf-8", "backslashreplace")

    def _make_copies(self, paths: Mapping[int, str]) -> dict[int, FilteredCopy]:
        texts = {OUT: self._options.duplicate_stdout_filters, ERR: self._options.duplicate_stderr_filters}
        copies = {}
        for stream, wanted in texts.items():
            if paths.get(stream) and any(wanted):
                copies[stream] = FilteredCopy(self.log_dir.create(paths[stream]), wanted)
        return copies
