"""`Agent`: the whole state of one launcher, by owner. It is a plain value, which each folder but membership imports."""

from __future__ import annotations

from typing import Any, TypeAlias

from msgspec import field
from msgspec.structs import replace

from rdzv.node.agent.console.state import Printed
from rdzv.node.agent.diagnosis.state import DiagnosisState
from rdzv.node.agent.failures.state import FailureState
from rdzv.node.agent.inprocess.state import InProcessState
from rdzv.node.agent.membership.state import Decided, Member
from rdzv.node.agent.model import LoopPhase
from rdzv.node.agent.persistence.state import Remembered
from rdzv.node.agent.preload.state import PreloadState
from rdzv.node.agent.rescue.state import RoundRescue, Trials
from rdzv.node.agent.work.state import WorkState


class Agent(Member, frozen=True, kw_only=True):
    """The state of a node: that of membership, which it inherits, and that of each other folder in its own field.

    It is immutable, so `step` returns a new one for each fact. `with_failures(...)` and its siblings return a copy in
    which some fields of one group have changed.
    """

    remembered: Remembered = Remembered()
    failures: FailureState = field(default_factory=FailureState)
    diagnosis: DiagnosisState = field(default_factory=DiagnosisState)
    rescue: RoundRescue = RoundRescue()  # in the round of `worker_group`
    trials: Trials = Trials()  # the rescue's state in all rounds
    work: WorkState = WorkState()
    inprocess: InProcessState = field(default_factory=InProcessState)
    preload: PreloadState = field(default_factory=PreloadState)
    printed: Printed = Printed()

    def with_remembered(self, **changes: Any) -> Agent:
        return replace(self, remembered=replace(self.remembered, **changes))

    def with_failures(self, **changes: Any) -> Agent:
        return replace(self, failures=replace(self.failures, **changes))

    def with_diagnosis(self, **changes: Any) -> Agent:
        return replace(self, diagnosis=replace(self.diagnosis, **changes))

    def with_work(self, **changes: Any) -> Agent:
        return replace(self, work=replace(self.work, **changes))

    def with_inprocess(self, **changes: Any) -> Agent:
        return replace(self, inprocess=replace(self.inprocess, **changes))

    def with_preload(self, **changes: Any) -> Agent:
        return replace(self, preload=replace(self.preload, **changes))

    def with_printed(self, **changes: Any) -> Agent:
        return replace(self, printed=replace(self.printed, **changes))

    @property
    def is_saving(self) -> bool:
        """Return whether a worker of this node is writing a checkpoint of its script, and that write still makes
        progress."""
        group = self.worker_group
        return (
            group is not None
            and not group.terminated
            and self.work.saves.round_uid == group.round_uid
            and self.work.saves.is_saving
        )

    @property
    def trains_plainly(self) -> bool:
        """Return whether the workers train without `--rescue` or in-process recovery, so that only the script's own
        checkpoints keep their state."""
        return (
            self.worker_group is not None
            and self.work.saves.round_uid == self.worker_group.round_uid
            and self.work.saves.is_plain
        )

    @property
    def holds_state(self) -> bool:
        """Return whether a worker has survived its round with the whole training state, and waits in `rdzv.rounds()`
        for the next one."""
        return any(self.inprocess.loops.get(rank) is LoopPhase.OUT for rank in self.inprocess.holders)

    @property
    def lacks_workers(self) -> bool:
        """Return whether fewer than `nproc_per_node` workers wait in `rdzv.rounds()`, so that a new round would have to
        wait for the start of the others."""
        return sum(it is LoopPhase.OUT for it in self.inprocess.loops.values()) < self.config.nproc_per_node

    @property
    def has_checks(self) -> bool:
        return self.config.reads_hardware or self.config.has_health_command

    @property
    def is_checking(self) -> bool:
        """Return whether the node wants a seat, but has no result of a health check since its last round. Its offer is
        held back meanwhile."""
        return self.has_checks and not self.failures.gate.is_seated and not self.failures.gate.is_known


Step: TypeAlias = Decided[Agent]
