"""A round that has taken files from `--compile-cache`, and fails before its first step, is tried once without them."""

from __future__ import annotations

from msgspec import Struct

from rdzv.node.agent.facts import WorkerEnded
from rdzv.node.agent.model import WORKER_HUNG, Cause, WorkerGroup
from rendezvousd.common.model import PRELOAD
from rendezvousd.common.resumes import CRASHES

FIRST_STEP_S = 3600.0  # a script may have no steps that the launcher sees, and then counts as training after this
WITHOUT_FILES = "the round had taken files from --compile-cache and finished no step; workers now compile instead"


class TakenFiles(Struct, frozen=True, kw_only=True):
    are_unproven: bool = False  # no step has finished since they were taken
    is_off: bool = False  # they are removed before the next round, and the node takes no others

    def may_have_caused(self, fact: WorkerEnded, group: WorkerGroup) -> bool:
        """Return whether files from `--compile-cache` are suspected of this failure: no step has finished since the
        node took them, and the worker has exited with an error or crashed.

        Rule "Without taken files": If a worker fails before the first step with files from the compile cache, each node
        of the round removes the files that no step has proven. This happens once, and uses no restart.
        Why: Each node then has the cache that it would have under torchrun. A victim counts too, because ranks with
        different hits can wait for each other until a timeout.
        Checked in tests/node/unit/agent/preload/test_taken_files.py.
        """
        is_early = group.started_at is None or fact.at < group.started_at + FIRST_STEP_S
        is_own = bool(fact.exit_code or fact.signal in CRASHES) and not fact.kind and not group.finished
        return self.are_unproven and is_early and is_own

    def after_cause(self, cause: Cause | None) -> TakenFiles:
        """Return the state with `is_off` set if the node's last round has finished no step with the taken files, and
        its final `cause` is a hang, a secondary failure or of the kind PRELOAD."""
        if not self.are_unproven or cause is None or not cause.final:
            return self
        failure = cause.failure
        # A rank that has waited in vain may be on a node that could take no files.
        has_hung = cause.kind == WORKER_HUNG or (failure is not None and failure.victim)
        is_suspected = has_hung or (failure is not None and failure.kind == PRELOAD)
        return TakenFiles(is_off=True) if is_suspected else self
