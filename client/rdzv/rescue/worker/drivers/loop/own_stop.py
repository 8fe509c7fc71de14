"""Save the last finished step of a loop whose script stops by itself; see rdzv.rescue.worker.own_stop."""

from __future__ import annotations

from collections.abc import Callable
from types import FrameType

from rdzv.api import stopping
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.drivers import meeting
from rdzv.rescue.worker.drivers.loop import exits
from rdzv.rescue.worker.drivers.loop.run import LoopRun
from rdzv.rescue.worker.drivers.loop.steps import StepWatch
from rdzv.state import exchange


class LoopStop:
    """A `caller` is the frame with the loop. None: the script is in no step that could be saved."""

    def __init__(self, run: LoopRun, steps: StepWatch) -> None:
        self.step: int | None = None  # at which the script has stopped
        self._run = run
        self._steps = steps
        self._size = exchange.size()

    def when_due(self, caller: FrameType | None, take_boundary: Callable[[], None]) -> bool:
        """See `stopping.before_stop`."""
        steps = self._steps
        place = None
        if caller is not None and (exits.asks_at_end(caller) if steps.has_stepped else not steps.has_updated):
            place = steps.count, steps.has_stepped
        if not self._all_stop(f"call-{stopping.calls()}", place):
            return False
        if steps.has_stepped:
            self._save_after_body(take_boundary)
            return False
        return self._run.save_for_script(may_put_off=self._run.stops.script_asks_each_step)

    def at_exit(self, caller: FrameType | None, take_boundary: Callable[[], None]) -> None:
        """The script leaves its pass, maybe for its own handler of SIGTERM."""
        flags = self._run.own_stop.set_flags()
        if flags and not stopping.has_stopped() and caller is not None:
            is_finished = self._steps.has_stepped and exits.leaves_at_end(caller, flags)
            if self._all_stop("exit", self._steps.count if is_finished else None):
                self._save_after_body(take_boundary)

    def _all_stop(self, occasion: str, place: object) -> bool:
        has_met = meeting.all_stop(f"{self._run.folder.stem.name}/{occasion}", place, self._size)
        if has_met:
            self.step = self._steps.count
        elif self._run.store is not None:
            self._run.store.name_missed_stop()
        return has_met

    @meter.metered
    def _save_after_body(self, take_boundary: Callable[[], None]) -> None:
        """No batch is fetched for this boundary, because the script may be about to save its loader."""
        self._run.must_compare_all = True
        take_boundary()
        self._run.after_fetch(is_boundary=True)
        self._run.save_for_script(may_put_off=False)
