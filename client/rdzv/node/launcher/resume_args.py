"""Find the checkpoint for `--resume-args` before each round. The first node searches, and the daemon passes its choice
on, because a file system may show different files to two nodes."""

from __future__ import annotations

import asyncio
import errno
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from rdzv.api.checkpoints import latest, layouts, unknown
from rdzv.net.run_blocking import SLOW_S, run_slow
from rdzv.node import messages
from rdzv.node.agent import facts
from rdzv.node.agent.model import Assignment
from rdzv.node.agent.state import Agent
from rdzv.node.cli.options import Options
from rendezvousd.common.checkpoints import Checkpoints, describe
from rendezvousd.common.text import one_line

PLACE = "{}"
POLL_S = 0.01
UNKNOWN_LAYOUT = (
    "the round does not start from nothing, because {path} has the state of a training, in a layout that "
    "--checkpoint-dir does not know. Save one file with a name like step-100.pt, or let the script find its checkpoint "
    "and give --resume-args no {{}}. To begin again, remove that state"
)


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
        """Return the words to append to the script's arguments. Raises ValueError if the round must not start."""
        if not self._options.resume_args or seat.service:
            return ()
        path = await (self._await_choice(seat) if seat.group_rank else self._choose(seat))
        return tuple(word.replace(PLACE, path) for word in self._options.resume_args) if path else ()

    async def _choose(self, seat: Assignment) -> str:
        folder = Path(self._options.checkpoint_dir)
        known = self._agent().remembered.checkpoints
        had_one = bool(known.resume_path) or any(Path(saved.path).is_relative_to(folder) for saved in known.saved)
        warnings: list[str] = []
        search = partial(_search, folder, latest.Search(seat.world_size, warnings.append), had_one=had_one)
        try:
            found, foreign = await run_slow(search, slow=lambda: self._warn(f"waiting for --checkpoint-dir={folder}"))
        except (OSError, RuntimeError) as error:
            why = messages.problem(error) if isinstance(error, OSError) else error
            raise ValueError(f"--checkpoint-dir={folder} cannot be read, so the round does not start: {why}") from error
        if foreign is not None and self._gives_path:
            raise ValueError(UNKNOWN_LAYOUT.format(path=one_line(str(foreign))))
        for text in warnings if foreign is None else ():
            self._warn(one_line(text))
        path = str(foreign or "") if found is None else str(found.path)
        self._apply(facts.CheckpointsSeen(Checkpoints(resume_round=seat.round, resume_path=path)))
        if foreign is not None:
            self._inform(f"round {seat.round} gets --resume-args, because {one_line(path)} has a state to resume from")
        elif found is None:
            text = f"{one_line(str(folder))} has no checkpoint, so round {seat.round} starts without --resume-args"
            if known.newest is not None and not Path(known.newest.path).is_relative_to(folder):
                self._warn(f"{text}; the script has saved {one_line(known.newest.path)}, which is not in that folder")
            else:
                self._inform(text)
        else:
            age_s = time.time() - found.written_ns / 1e9
            self._inform(f"round {seat.round} resumes from {describe(path, None, age_s)}")
        return path

    async def _await_choice(self, seat: Assignment) -> str:
        began_at, is_late = time.monotonic(), False
        while (known := self._agent().remembered.checkpoints).resume_round != seat.round:
            waited_s = time.monotonic() - began_at
            if waited_s >= self._agent().config.join_timeout_s:
                raise ValueError("the first node has chosen no checkpoint; give --resume-args to all nodes")
            if waited_s >= 2 * SLOW_S and not is_late:
                is_late = True
                self._warn("waiting until the first node has chosen a checkpoint; it needs --resume-args too")
            await asyncio.sleep(POLL_S)
        if known.resume_path and self._gives_path:
            self._inform(f"round {seat.round} resumes from {one_line(known.resume_path)}")
        elif known.resume_path:
            self._inform(f"round {seat.round} gets --resume-args, because there is {one_line(known.resume_path)}")
        return known.resume_path


def _search(folder: Path, search: latest.Search, *, had_one: bool) -> tuple[layouts.Checkpoint | None, Path | None]:
    """Return the newest checkpoint, or else a file of a save with an unknown layout. Blocks.

    A file system that is not mounted shows an empty folder, none at all, or a link to nothing.
    """
    found = latest.choose(folder, search)
    if found is not None:
        return found, None
    if any(path.is_symlink() and not path.exists() for path in (folder, *folder.parents)):
        raise FileNotFoundError(errno.ENOENT, "it is behind a link to nothing")
    if had_one and not (folder.exists() and (folder.is_file() or os.listdir(folder))):
        raise FileNotFoundError(errno.ENOENT, "it had a checkpoint of this job, and is now missing or empty")
    return None, unknown.training_state(folder)
