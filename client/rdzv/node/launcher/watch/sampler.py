"""Collect the signs of life of this node's workers. `rdzv.node.agent.diagnosis.stages` says what follows from them.

Reports and output cost nothing to read. Collectives, data and places need a look, which runs in a thread. For a limit
that depends on work, the worker samples its own stack; see pauses.py. For an alert it has no part in the look.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Callable, Collection, Hashable, Mapping
from functools import partial
from pathlib import Path

from msgspec import Struct

from rdzv.bare import gloo_threads, proc_tree
from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent.diagnosis.alert_watch import Sample
from rdzv.node.agent.diagnosis.pause_watch import Look, PauseWatch
from rdzv.node.agent.diagnosis.stages import Sign
from rdzv.node.launcher.watch import timeouts
from rdzv.node.launcher.watch.evidence import NoStack, py_spy
from rdzv.node.launcher.watch.pages import Pages, WorkerPage
from rdzv.node.launcher.watch.pauses import PauseProbe
from rdzv.node.launcher.watch.recorder import QUICK_S
from rdzv.node.launcher.watch.traffic import Traffic
from rdzv.node.output.kept_lines import OutputMemory
from rdzv.page.layout import STACK, Word
from rdzv.page.motion import Line, Trail
from rendezvousd.common import waits

STACK_S = 3.0  # for py-spy
_PROMPT = re.compile(r"(\(Pdb\S*\)|ipdb>) $")


class OutsideLook(Struct, frozen=True, kw_only=True):
    """The result of one look at a worker from outside."""

    signs: Sign = Sign.NONE
    join_call: str = ""
    has_recorder: bool = False  # otherwise its collectives on a GPU are invisible


class OutsideProbe:
    """Looks at one worker in one pause, through /proc, py-spy and its Flight Recorder."""

    def __init__(self, page: WorkerPage, pid: int, *, with_stdout: bool) -> None:
        """`with_stdout`: its output does not pass through this process."""
        self._page = page
        self._pid = pid
        self._with_stdout = with_stdout
        self._traffic = Traffic(pid, page.words[Word.THREAD], page.path + STACK, 0.0, own_tcp=True)
        self._trail = Trail()
        self._last: Look | None = None
        self._printed: Hashable = None

    def look(self, among: proc_tree.Families) -> OutsideLook:
        """Return what the worker has done since the last call. It blocks, and does not disturb the worker."""
        stack: tuple[str, ...] = ()
        with suppress(NoStack):
            stack = py_spy(self._pid, STACK_S)[1]
            self._trail.add([Line(file=frame, function="", number=0) for frame in stack])
        calls = self._page.recorder.ask().wait(QUICK_S) or ()
        counts = {call.group: call.number - call.pending for call in calls} or {"": _gloo_wake_ups(self._pid)}
        look = Look(
            moved_bytes=self._traffic.moved_bytes(among),
            collectives=counts,
            new_places=self._trail.new_places,
            moves=self._trail.moves,
        )
        printed = _printed(self._pid) if self._with_stdout else None
        signs = Sign.NONE if self._last is None else look.signs_since(self._last)
        if self._last is not None and printed != self._printed:
            signs |= Sign.OUTPUT
        self._last = look
        self._printed = printed
        return OutsideLook(signs=signs, join_call=waits.join_call(stack), has_recorder=bool(calls))


def look_at(probes: Collection[OutsideProbe]) -> list[OutsideLook]:
    """Blocks."""
    among = proc_tree.families()
    return [probe.look(among) for probe in probes]


class SignSampler:
    """Reads the pages and the output, and runs the looks. All calls belong to the event loop of the launcher."""

    def __init__(self, pages: Pages, output: OutputMemory, pids: Callable[[], Mapping[int, int]]) -> None:
        self._pages = pages
        self._output = output
        self.pids = pids
        self._inside: dict[PauseWatch, PauseProbe] = {}
        self._inside_looks: dict[PauseWatch, asyncio.Task[Look]] = {}
        self._outside: dict[int, OutsideProbe] = {}  # by local rank, in the present pause
        self._outside_look: asyncio.Task[list[OutsideLook]] | None = None
        self._has_peers = False
        self._found = Sign.NONE  # by looks since the last sample
        self._join_call = ""
        self._join_looks = 0
        self._steps = 0
        self._reports: Hashable = None
        self._output_size = 0

    def begin_round(self, *, has_peers: bool) -> None:
        self._has_peers = has_peers
        self._outside = {}
        self._outside_look = None
        self._join_call = ""
        self._join_looks = self._steps = 0

    def sample(self, ended: Collection[int], *, is_left: bool, is_stalled: bool) -> Sample:
        """Return what has happened since the last call. `ended`: local ranks. `is_left`: as in WorkerReading."""
        pages = self._pages.of_workers
        steps = sum(page.all_steps for page in pages.values())
        reports = tuple(page.signs for page in pages.values())
        signs = Sign.NONE
        if steps != self._steps:
            signs |= Sign.STEP
        if reports != self._reports:
            signs |= Sign.REPORT
        if self._output.size != self._output_size:
            signs |= Sign.OUTPUT
        self._steps = steps
        self._reports = reports
        self._output_size = self._output.size
        if signs:
            self._outside = {}
        self._collect_look()
        signs |= self._found
        self._found = Sign.NONE
        # A worker that has printed the timeout of its collective does not go on, but may take a minute to fail.
        if is_stalled and signs and timeouts.has_timed_out(self._output.last_words()):
            signs &= Sign.STEP
        alive = [page for rank, page in pages.items() if rank not in ended]
        return Sample(
            readings=[page.watched(with_count=True, is_left=is_left) for page in alive],
            signs=signs,
            has_steps=steps > 0,
            has_optimizer=any(page.has_optimizer for page in alive),
            join_call=self._join_call,
            join_looks=self._join_looks,
            is_at_prompt=any(map(_PROMPT.search, self._output.unfinished())),
        )

    def look(self) -> None:
        """Begin a look at all workers, unless the last one still runs. A later sample has its result."""
        if self._outside_look is not None:
            return
        pids = self.pids()
        with_stdout = self._output.lacks_stdout
        self._outside = {
            rank: self._outside.get(rank) or OutsideProbe(page, pids[rank], with_stdout=with_stdout)
            for rank, page in self._pages.of_workers.items()
            if pids.get(rank)
        }
        look = partial(look_at, list(self._outside.values()))
        self._outside_look = asyncio.create_task(run_blocking(look, within_s=None))

    def _collect_look(self) -> None:
        if self._outside_look is None or not self._outside_look.done():
            return
        workers = self._outside_look.result()
        self._outside_look = None
        for seen in workers:
            self._found |= seen.signs
        # A collective needs all workers, while one alone may spin in a loop.
        if self._has_peers and workers and all(Sign.OLD_PLACE in it.signs and not it.has_recorder for it in workers):
            self._found |= Sign.COLLECTIVE
        call = next((seen.join_call for seen in workers if seen.join_call and self._has_peers), "")
        self._join_looks = self._join_looks + 1 if call == self._join_call else 1
        self._join_call = call

    def look_inside(self, watches: Mapping[int, PauseWatch]) -> None:
        """Pass the finished looks to these watches, which are by local rank, and begin those that are due."""
        for watch in self._inside.keys() - watches.values():
            self._inside.pop(watch).close()
        for watch in [watch for watch, task in self._inside_looks.items() if task.done()]:
            if watch.add(self._inside_looks.pop(watch).result()):
                self._found |= Sign.OLD_PLACE  # no alert may suspect a worker whose limit is extended
        for rank, page in self._pages.of_workers.items():
            if rank in watches and page.words[Word.THREAD]:
                self._look_inside_if_due(watches[rank], rank, page)

    def _look_inside_if_due(self, watch: PauseWatch, rank: int, page: WorkerPage) -> None:
        if not watch.wants_look or watch in self._inside_looks or not (pid := self.pids().get(rank)):
            return
        if watch not in self._inside:
            self._inside[watch] = PauseProbe(page, pid, page.idle_s)
        self._inside_looks[watch] = asyncio.create_task(run_blocking(self._inside[watch].look, within_s=None))


def _gloo_wake_ups(pid: int) -> int:
    """Return a number that grows with the collectives of gloo."""
    with suppress(OSError):
        tasks = Path(f"/proc/{pid}/task").iterdir()
        of_gloo = [task for task in tasks if proc_tree.name(int(task.name)) == gloo_threads.NAME]
        return sum(_count(task / "status", "voluntary_ctxt_switches") for task in of_gloo)
    return 0


def _printed(pid: int) -> Hashable:
    """Some kernels keep no time of the last write to a pipe, so the writes of the main thread count too."""
    with suppress(OSError):
        return os.fstat(1).st_mtime_ns, _count(Path(f"/proc/{pid}/task/{pid}/io"), "wchar")
    return None


def _count(path: Path, name: str) -> int:
    return int(proc_tree.read_fields(path).get(name, 0))
