"""Find the checkpoint for `--resume-args` before each round. The first node searches, and the daemon passes its choice
on, because a file system may show different files to two nodes."""

from __future__ import annotations

import asyncio
import errno
import os
import re
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from rdzv.api.checkpoints import latest, names, record
from rdzv.api.checkpoints.layouts import Checkpoint
from rdzv.net.run_blocking import SLOW_S, run_blocking, run_slow
from rdzv.node import messages
from rdzv.node.agent import facts
from rdzv.node.agent.model import Assignment
from rdzv.node.agent.state import Agent
from rdzv.node.agent.work import resumes
from rdzv.node.agent.work.resumes import FOLDER, PLACE
from rdzv.node.cli.options import Options
from rdzv.node.launcher.watch.save_log import this_job
from rendezvousd.common.checkpoints import Checkpoints, describe
from rendezvousd.common.text import one_line

POLL_S = 0.01
_PLACES = re.compile(f"{re.escape(PLACE)}|{re.escape(FOLDER)}")


class Choice(NamedTuple):
    path: str = ""  # empty: the round starts from nothing
    is_file: bool = False
    written_ns: int = 0
    origin: str = ""  # the other job that has saved it


class ResumeArgs:
    """All calls belong to the event loop of the launcher."""

    def __init__(
        self,
        options: Options,
        agent: Callable[[], Agent],
        apply: Callable[[facts.Fact], None],
        inform: Callable[[str], None],
        warn: Callable[[str], None],
    ) -> None:
        self._options = options
        self._agent, self._apply = agent, apply
        self._inform, self._warn = inform, warn
        self._gives_path = any(PLACE in word for word in options.resume_args)

    async def for_round(self, seat: Assignment) -> tuple[str, ...]:
        """Return the words to append to the script's arguments. Raises Ambiguous if no round of this job can start, and
        ValueError if this one must not."""
        if not self._options.resume_args or seat.service:
            return ()
        choice = await (self._await_choice(seat) if seat.group_rank else self._choose(seat))
        if not choice.path:
            return ()
        when = describe(choice.path, None, time.time() - choice.written_ns / 1e9)
        self._inform(f"round {seat.round} resumes from {when if choice.written_ns else one_line(choice.path)}")
        if choice.origin:
            self._inform(f"that checkpoint is of {one_line(choice.origin)}")
        values = {PLACE: choice.path, FOLDER: os.path.dirname(choice.path) if choice.is_file else choice.path}
        return tuple(_PLACES.sub(lambda found: values[found[0]], word) for word in self._options.resume_args)

    async def _choose(self, seat: Assignment) -> Choice:
        folder, agent = Path(self._options.checkpoint_dir), self._agent()
        warnings: list[str] = []
        search = latest.Search(seat.world_size, warnings.append, needs_path=self._gives_path)
        find = partial(choose, folder, search, this_job(self._options, agent), agent.remembered.checkpoints)
        try:
            choice = await run_slow(find, slow=lambda: self._warn(f"waiting for --checkpoint-dir={folder}"))
        except names.Ambiguous as error:
            self._warn(f"round {seat.round} does not start: {one_line(str(error))}")
            raise
        except OSError as error:
            why = f"cannot be read, so the round does not start: {messages.problem(error)}"
            raise ValueError(one_line(f"--checkpoint-dir={folder} {why}")) from error
        for text in warnings:
            self._warn(one_line(text))
        chosen = Checkpoints(
            resume_round=seat.round,
            resume_path=choice.path,
            resume_is_file=choice.is_file,
            resume_origin=choice.origin,
        )
        self._apply(facts.CheckpointsSeen(chosen))
        if not choice.path:
            self._inform(
                f"{one_line(str(folder))} has no checkpoint, so round {seat.round} starts without --resume-args"
            )
        return choice

    async def _await_choice(self, seat: Assignment) -> Choice:
        began_at, is_late = time.monotonic(), False
        while (known := self._agent().remembered.checkpoints).resume_round != seat.round:
            waited_s = time.monotonic() - began_at
            if waited_s >= self._agent().config.join_timeout_s:
                raise ValueError("the first node has chosen no checkpoint; give --resume-args to all nodes")
            if waited_s >= 2 * SLOW_S and not is_late:
                is_late = True
                self._warn("waiting until the first node has chosen a checkpoint; it needs --resume-args too")
            await asyncio.sleep(POLL_S)
        is_file = known.resume_is_file
        if not is_file and any(FOLDER in word for word in self._options.resume_args):  # release 0.13 drops that flag
            is_file = await run_blocking(partial(os.path.isfile, known.resume_path), within_s=None)
        return Choice(known.resume_path, is_file, origin=known.resume_origin)


def choose(folder: Path, search: latest.Search, job: record.Job, known: Checkpoints) -> Choice:
    """Return the checkpoint of the next round. Blocks, and raises Ambiguous and OSError.

    Rule "Resume from what was saved": A round gets the newest whole save among those directly in `--checkpoint-dir`,
    and those at any depth that this job or one with its command has saved. Once the job has begun from nothing or from
    its own save, its own ones come first. The round does not start if that choice is a guess, or if the job's only
    state is outside of the folder.
    Why: A start from nothing would replace the checkpoints, and a deeper search would take those of a neighbour.
    Checked in tests/node/unit/launcher/test_resume_args.py.
    """
    jobs = record.read(folder, search.warn)
    inside = {saved: path for saved in known.saved if (path := record.relative(saved.path, folder)) is not None}
    own = {folder / path for saved, path in inside.items() if saved.is_trained or not saved.lacks_optimizer}
    own |= {folder / it.path for other in jobs if other.uid == job.uid for it in other.saves}
    if known.resume_path and (path := record.relative(known.resume_path, folder)) not in (None, "."):
        own.add(folder / str(path))
    of_command = {folder / it.path for other in jobs if other.command == job.command for it in other.saves}
    recorded = {folder / it.path for other in jobs for it in other.saves}

    def newest_with(paths: set[Path]) -> Checkpoint | None:
        return latest.choose(folder, search._replace(own=paths, foreign=recorded - paths))

    # A job with the same command may run beside this one, as in a sweep over a variable.
    has_own_line = known.resume_round > 0 and not known.resume_origin
    found = newest_with(own if has_own_line else own | of_command)
    if found is None and has_own_line and known.resume_path and not of_command <= own:
        found = newest_with(own | of_command)
    if found is None:
        _require_mounted(folder, had_one=bool(known.resume_path) or any(not saved.is_torn for saved in inside))
        newest = known.newest
        is_state = newest is not None and newest.is_trained and not newest.lacks_optimizer
        if newest is not None and is_state and newest not in inside and os.path.exists(newest.path):
            raise names.Ambiguous(resumes.outside(newest.path, str(folder)))
        return Choice()
    paths = {names.without_ranks(str(path)) for path in (found.path, *found.parts)}
    is_own = any(names.without_ranks(str(folder / path)) in paths for path in inside.values())
    writers = (
        other
        for other in jobs
        for it in other.saves
        if names.without_ranks(str(folder / it.path)) in paths and it.written_ns == record.written_ns(folder / it.path)
    )
    writer, origin = None if is_own else next(writers, None), ""
    if writer is not None and writer.uid != job.uid:
        origin = resumes.origin(writer.run_id, writer.words, job.words, is_same_command=writer.command == job.command)
    return Choice(str(found.path), not found.path.is_dir(), found.written_ns, origin)


def _require_mounted(folder: Path, *, had_one: bool) -> None:
    """A file system that is not mounted shows an empty folder, none at all, or a link to nothing. Raises OSError."""
    if any(path.is_symlink() and not path.exists() for path in (folder, *folder.parents)):
        raise FileNotFoundError(errno.ENOENT, "it is behind a link to nothing")
    if had_one and not (folder.exists() and (folder.is_file() or os.listdir(folder))):
        raise FileNotFoundError(errno.ENOENT, "it had a checkpoint of this job, and is now missing or empty")
