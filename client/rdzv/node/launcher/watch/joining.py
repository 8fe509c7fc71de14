"""Find workers that wait for their peers at the start of a script that reports no steps."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node.launcher.watch.evidence import NoStack, py_spy
from rendezvousd.common.vitals import NO_FIRST_STEP, Quiet

AGAIN_S = 30.0  # between two looks at workers that wait
# NCCL connects only in the first collective, which mostly is the check of DDP's constructor.
_CALLS = {"init_process_group": "init_process_group", "_verify_param_shape_across_processes": "the constructor of DDP"}


class JoinWatch:
    """Follows the workers of one round. It reads their stacks after `after_s`, and then at doubling intervals."""

    def __init__(self, after_s: float, began_at: float, pids: Callable[[], Iterable[int]]) -> None:
        """`after_s`: 0 means never."""
        self._due_s, self._began_at, self._pids = after_s, began_at, pids
        self._looked_at, self._seen = began_at, ""
        self.quiet: Quiet | None = None

    @property
    def waits(self) -> bool:
        """Whether the last look has found a worker in such a call."""
        return bool(self._seen)

    async def look(self, now: float) -> None:
        """Update `quiet`, if it is time. A worker must be seen twice in the call, which healthy ones only pass."""
        is_due = now - self._began_at >= self._due_s > 0
        if not is_due and (self.quiet is None or now < self._looked_at + AGAIN_S):
            return
        pids = list(self._pids())
        call = await run_blocking(lambda: waits_in(pids), within_s=None)
        before, self._seen, self._looked_at = self._seen, call, now
        if not call:
            self.quiet = None
        elif call != before:
            return
        elif is_due:
            self.quiet = Quiet(NO_FIRST_STEP, max(1, round(self._due_s)), f"workers wait for their peers in {call}")
        if is_due:
            self._due_s *= 2


def waits_in(pids: Iterable[int]) -> str:
    """Return the call in which one of these processes connects to its peers. Empty: none is known to. Blocks."""
    for pid in pids:
        with suppress(NoStack):
            for frame in py_spy(pid)[1]:
                if call := _CALLS.get(frame.partition(" ")[0]):
                    return call
    return ""
