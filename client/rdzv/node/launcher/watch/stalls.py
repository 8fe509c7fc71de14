"""Collect the signs of life of this node's workers. `rdzv.node.agent.stalls` decides whether they stall.

The workers have no part in this: it needs no thread in them, and sends them no signal.
"""

from __future__ import annotations

import operator
import os
import re
from collections.abc import Callable, Hashable, Mapping
from functools import partial
from pathlib import Path

from rdzv.bare import proc_tree
from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent.stalls import Signs, StallWatch, remedy
from rdzv.node.agent.state import Agent
from rdzv.node.cli.options import Options
from rdzv.node.launcher.watch import timeouts
from rdzv.node.launcher.watch.evidence import NoStack, py_spy
from rdzv.node.launcher.watch.pages import Pages, WorkerPage
from rdzv.node.launcher.watch.recorder import QUICK_S
from rdzv.node.output.kept_lines import OutputMemory
from rendezvousd.common.vitals import STALL, Stall

LOOKS = 6  # for collectives, within --warn-after
GLOO_THREAD = "pt_gloo_runloop"  # it sleeps between two collectives, and in one that hangs
NCCL_THREAD = "pt_nccl_"
_PROMPT = re.compile(r"(\(Pdb\S*\)|ipdb>) $")


class StallWatcher:
    """All calls belong to the event loop of the launcher."""

    def __init__(
        self, options: Options, pages: Pages, output: OutputMemory, pids: Callable[[], Mapping[int, int]]
    ) -> None:
        self._options = options
        self._pages = pages
        self._output = output
        self._pids = pids
        self._watch = StallWatch(after_s=options.warn_after_s)
        self._reports: Hashable = None  # at the last poll
        self._seen: list[Hashable] = []  # of each worker, at the last look of this pause
        self._looked_at = 0.0
        self._motions = 0  # counts the looks that have found a change

    def begin_round(self) -> None:
        self._watch.begin_round()
        self._seen = []

    async def look(self, now: float) -> None:
        """Find out whether collectives finish, if the workers have given no other sign for a while."""
        pause_s = self._watch.after_s / LOOKS
        if not pause_s or self._watch.quiet_s < pause_s or now < self._looked_at + pause_s:
            return
        self._looked_at = now
        pids = self._pids()
        workers = [(pids[rank], page) for rank, page in self._pages.of_workers.items() if pids.get(rank)]
        read = partial(_activities, workers, with_stdout=self._output.lacks_stdout)
        before, self._seen = self._seen, await run_blocking(read, within_s=None)
        # A collective needs all workers. One alone may spin in a loop.
        if before and len(before) == len(self._seen) and all(map(operator.ne, before, self._seen)):
            self._motions += 1

    def poll(self, agent: Agent, now: float, *, has_other_alert: bool) -> Stall | None:
        """Return the stall to report. `has_other_alert`: that names the places of these workers too."""
        pages = self._pages.of_workers.values()
        # A worker that has printed the timeout of its collective does not go on, but may take a minute to fail.
        is_failing = self._watch.stall is not None and timeouts.has_timed_out(self._output.last_words())
        reports = tuple(page.signs for page in pages), self._output.size
        if reports != self._reports and not is_failing:
            self._reports = reports
            self._seen = []
        steps = sum(page.all_steps for page in pages)
        note = remedy(
            has_steps=steps > 0,
            has_limit=self._options.hang_limits.learns or self._options.hang_limits.steps_s is not None,
            is_in_phase=any(page.phase for page in pages),
            has_finished=all(page.has_finished for page in pages),
        )
        alert = next((alert for alert in reversed(agent.alerts_printed) if alert.kind == STALL), None)
        stall = self._watch.update(
            Signs(steps=steps, others=(self._reports, self._motions)), now, alert=alert, note=note
        )
        is_at_prompt = stall is not None and any(map(_PROMPT.search, self._output.unfinished()))
        return None if has_other_alert or is_at_prompt else stall


def _activities(workers: list[tuple[int, WorkerPage]], *, with_stdout: bool) -> list[Hashable]:
    """Return a value for each worker that changes with its collectives. Blocks.

    `with_stdout`: also with its output, which does not pass through this process.
    """
    return [(_collectives(pid, page), _printed(pid) if with_stdout else None) for pid, page in workers]


def _collectives(pid: int, page: WorkerPage) -> Hashable:
    """The Flight Recorder is served only with a limit for hangs. NCCL's threads never rest, so there the stack must
    show whether the worker moves."""
    if calls := page.recorder.ask().wait(QUICK_S):
        return calls
    with suppress(OSError, NoStack):
        names = {task: proc_tree.name(int(task.name)) for task in Path(f"/proc/{pid}/task").iterdir()}
        switches = [_count(task / "status", "voluntary_ctxt_switches") for task in names if names[task] == GLOO_THREAD]
        uses_nccl = any(name.startswith(NCCL_THREAD) for name in names.values())
        return sum(switches), py_spy(pid)[1] if uses_nccl else ()
    return None


def _printed(pid: int) -> Hashable:
    """Some kernels keep no time of the last write to a pipe, so the writes of the main thread count too."""
    with suppress(OSError):
        return os.fstat(1).st_mtime_ns, _count(Path(f"/proc/{pid}/task/{pid}/io"), "wchar")
    return None


def _count(path: Path, name: str) -> int:
    found = re.search(rf"^{name}:\s*(\d+)", path.read_text(), re.MULTILINE)
    return 0 if found is None else int(found[1])
