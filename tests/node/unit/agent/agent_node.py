"""An agent with its clock, for tests of what a node does next. It uses no event loop and no processes."""

from __future__ import annotations

from typing import TypeVar

from msgspec.structs import replace

from rdzv.node.agent.facts import DesiredStateReceived, Fact, StoreOpened, WorkerEnded, WorkersGone, WorkersStarted
from rdzv.node.agent.model import Assignment, DesiredState, Status, Waiting
from rdzv.node.agent.orders import Order
from rdzv.node.agent.step import Config, begin, step
from rendezvousd.common.backports import Self
from rendezvousd.common.model import JobWatermark, WaitReason

T = TypeVar("T")
GATHERING = Waiting(reason=WaitReason.GATHERING)
LEASE_S = 5.0


class AgentSim:
    """One agent with its clock, and every order that it gave."""

    def __init__(self, slots: int = 2, **more) -> None:
        self.slots = slots
        self.max_restarts = 3
        self.now = 100.0
        self.revision = 0
        config = Config(node_uid="n", endpoints="head:29400", stop_grace_s=30, join_timeout_s=600, **more)
        self.agent, self.orders = begin(config, self.now)
        self.last = list(self.orders)

    def receive(self, fact: Fact) -> list[Order]:
        self.agent, self.last = step(self.agent, fact, self.now)
        self.orders += self.last
        return self.last

    def desired_state(
        self, status: Status, *, valid: str = "", watermark: int = 0, term: str = "t", **more: object
    ) -> list[Order]:
        self.revision += 1
        known_ = JobWatermark(job_uid="j", round=watermark, round_uid=f"r{watermark}" if watermark else "")
        desired_state = DesiredState(
            term=term, revision=self.revision, job_uid="j", active_round_uid=valid, watermark=known_, status=status,
            lease_s=LEASE_S,
        )  # fmt: skip
        return self.receive(DesiredStateReceived(desired_state=replace(desired_state, **more)))  # type: ignore[arg-type]

    def seat(
        self,
        number: int,
        *,
        master: bool = True,
        term: str = "t",
        rank: int | None = None,
        notice: str = "",
        **more: object,
    ) -> list[Order]:
        """Assign round `number` to this node, as its first node or as its second."""
        seat = self.assignment(number, master=master, rank=rank, notice=notice)
        return self.desired_state(seat, valid=f"r{number}", watermark=number, term=term, **more)

    def assignment(self, number, *, master=True, rank=None, notice="", restart_count=1) -> Assignment:
        offer = self.agent.offer
        group_rank = (0 if master else 1) if rank is None else rank
        return Assignment(
            round=number, round_uid=f"r{number}", group_rank=group_rank, group_size=2,
            first_rank=group_rank * self.slots, slots=self.slots, world_size=2 * self.slots, role_first_rank=0,
            role_world_size=4, restart_count=restart_count, max_restarts=self.max_restarts,
            master_addr="10.0.0.1", master_port=4000,
            master_offer_id=offer.offer_id if master and offer is not None else "of another node", notice=notice,
        )  # fmt: skip

    def opened(self) -> list[Order]:
        assert self.agent.offer is not None
        return self.receive(StoreOpened(offer_id=self.agent.offer.offer_id, port=4000))

    def running(self, number: int = 1) -> Self:
        """Return this node as the first of round `number`, with all its workers started."""
        if self.agent.offer is not None and self.agent.offer.port is None:
            self.opened()
        self.seat(number)
        self.receive(WorkersStarted(round_uid=f"r{number}"))
        return self

    def ended(
        self, rank: int, code: int = 0, *, signal: int = 0, at: float | None = None, stopped: bool = False
    ) -> list[Order]:
        return self.receive(
            WorkerEnded(
                round_uid=self.worker_group.round_uid,
                local_rank=rank,
                exit_code=code,
                signal=signal,
                at=self.now if at is None else at,
                stopped=stopped,
            )
        )

    def gone(self) -> list[Order]:
        return self.receive(WorkersGone(round_uid=self.worker_group.round_uid))

    @property
    def worker_group(self):  # type: ignore[no-untyped-def]
        assert self.agent.worker_group is not None
        return self.agent.worker_group


def only(orders: list[Order], kind: type[T]) -> T:
    found = [order for order in orders if isinstance(order, kind)]
    assert len(found) == 1, orders
    return found[0]


def none(orders: list[Order], *kinds: type) -> bool:
    return not any(isinstance(order, kinds) for order in orders)
