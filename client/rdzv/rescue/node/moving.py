"""Start the mover of this node, and let it follow the rounds and the workers."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import asdict, replace

from rdzv.bare.wire import RESCUE_MOVER
from rdzv.compat.swallowed import suppress
from rdzv.net import credentials
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent.model import NODE_LOST
from rdzv.node.agent.rescue.resumes import sits_out
from rdzv.node.launcher.worker_links import PLACE
from rdzv.node.processes.ports import NoPort, StorePorts
from rdzv.rescue.node.departure import Departure
from rdzv.rescue.node.job_bucket import JobBucket
from rdzv.rescue.node.mover_process import MoverProcess
from rdzv.rescue.storage import mover_calls as calls
from rdzv.rescue.storage.mover.settings import Settings
from rdzv.rescue.storage.posting import SETTLE_S
from rdzv.rescue.worker.messages import Snapshots
from rdzv.state.errors import Refused
from rendezvousd.common import aio

if TYPE_CHECKING:
    from rdzv.node.agent.state import Agent
    from rdzv.node.cli.options import Options
    from rdzv.node.processes.supervisor import Supervisor

PORTS_MIN = 4  # in `master_port_range`. The stores need a new one for each round
QUICK_BEATS = 2
SPILL_STALL_S = 60.0


class Moving:
    """All calls belong to the event loop of the launcher."""

    def __init__(self, options: Options, warn: Callable[[str], None], inform: Callable[[str], None]) -> None:
        self._options = options
        self._warn = warn
        self._process = MoverProcess(warn)
        self.bucket = JobBucket(options, self._process, warn)
        self.departure = Departure(self._process, self.bucket, warn, inform)
        self._wants_partner = options.max_nodes > 1 and options.rescue_bandwidth != 0
        self._port: int | None = None  # 0: there is none
        self._training = ""  # the last one of any round
        self._salvage: calls.Salvage | None = None

    @property
    def copy_bytes(self) -> int:
        return self._process.copy_bytes

    @property
    def quick_door(self) -> calls.Door | None:
        """The door for a write that a notice leaves little time for. None: no mover is ready."""
        fd = self._process.door
        return calls.Door(fd, silent_beats=QUICK_BEATS) if fd is not None and self._process.has_started else None

    async def start(self, tasks: aio.TaskGroup, supervisor: Supervisor, node_uid: str) -> None:
        options = self._options
        continued = options.rescue_from_bucket or (options.lineage if options.continues else "")
        await self.bucket.probe()
        settings = Settings(
            launcher=node_uid,
            uses_tls=credentials.uses_tls(),
            bandwidth=options.rescue_bandwidth,
            bucket=self.bucket.place,
            lineage=options.lineage,
            chain=options.chain,
            run=options.rescue_run,
            continued=continued,
        )
        self._process.start(tasks, supervisor, settings)

    def port(self, address: str) -> int:
        """Return the port for an offer at this address. 0: the node can be no partner."""
        if not self._wants_partner or not self._process.is_running:
            return 0
        if self._port is None:
            self._port = self._listen(address)
        return self._port

    def follow(self, agent: Agent) -> None:
        """Give the mover each new round. A later leader does not know its partners, so the first message counts."""
        self.departure.grace_until = agent.drain_until
        desired = agent.desired_state
        last = self._process.seat
        # The dead host may have had the daemon.
        self.departure.may_lack_host = agent.away is not None or agent.break_kind == NODE_LOST
        last = replace(last, is_leaving=agent.leaving is not None or agent.drain is not None)
        if not self._training and agent.remembered.trainings:
            last = replace(last, last_training=os.fsencode(agent.remembered.trainings[-1]))
        if desired is None or desired.active_round_uid in ("", last.round_uid):
            if desired is not None and desired.partners is not None:
                partners = replace(last.partners or desired.partners, heirs=desired.partners.heirs)
                last = replace(last, partners=partners)
            self._process.enter(last)
            return
        seat = calls.Enter(
            round=desired.watermark.round,
            round_uid=desired.active_round_uid,
            job_uid=agent.watermark.job_uid,
            partners=desired.partners,
            last_training=last.last_training,
            is_leaving=last.is_leaving,
        )
        if agent.worker_group is not None and agent.is_current:
            given = agent.worker_group.assignment
            self.departure.withdraw()
            self._process.enter(
                replace(seat, first_rank=given.first_rank, workers=given.slots, world_size=given.world_size)
            )
        elif sits_out(agent):
            self._process.enter(seat)

    def note_training(self, training: str) -> None:
        self._training = training
        seat = self._process.seat
        stem = os.fsencode(training)
        if stem not in seat.trainings:
            self._process.enter(replace(seat, trainings=(*seat.trainings[-1:], stem), last_training=stem))

    def note_snapshots(self, saved: Snapshots) -> None:
        """Note where the workers have the snapshots of their present training."""
        for stem in self._process.seat.trainings[-1:]:
            if saved.in_folder:
                self.bucket.stored = os.fsdecode(stem)
            is_only_at_partners = saved.beyond_host > saved.in_folder
            self._salvage = calls.Salvage(stem=stem, step=saved.beyond_host) if is_only_at_partners else None

    async def settle(self) -> None:
        """Wait a little for the errands of workers that have ended, because the next round reads those files."""
        if (door := self.quick_door) is not None:
            with suppress(Refused):
                await run_blocking(partial(door.call, calls.Settle(SETTLE_S)), within_s=None)

    async def spill(self) -> None:
        """Move the partners' snapshots to the disk, because the workers of this round need the memory to start."""
        if not self._port or not self._training:
            return
        try:
            await self._process.call(calls.Spill(os.fsencode(self._training)), stall_s=SPILL_STALL_S)
        except Refused as why:
            self._warn(f"cannot write the copies of another node's shards: {why}")

    def describe(self) -> dict[str, Any]:
        """Return the mover's fields of RESCUE_JOB."""
        seat = self._process.seat
        has_partner = seat.partners is not None and seat.partners.partner is not None
        return {
            "dir": "" if self.bucket.place else self._options.rescue_dir,
            "bucket": self.bucket.place,
            "round": seat.round,
            "peer": None if seat.partners is None else asdict(seat.partners.own),
            "has_partner": has_partner,
            "has_fixed_bandwidth": self._options.rescue_bandwidth is not None,
            "copy_bytes": self.copy_bytes,
        }

    def connect(self, local_rank: int, env: dict[str, str], files: Sequence[int], *, after: int) -> tuple[int, ...]:
        """See `Slots.connect`, and `Attach` for `files`."""
        if (door := self._process.door) is None:
            return ()
        if files:
            self._process.attach(local_rank, files)
        env[RESCUE_MOVER] = f"{PLACE + after}:{os.fstat(door).st_ino}"
        return (door,)

    def salvage(self) -> None:
        """Begin to write the partners' snapshot if a host has died and the job may end. No newer one is complete."""
        if self._salvage is not None and self.departure.may_lack_host:
            self.departure.salvage(self._salvage)

    async def forget(self, training: str) -> None:
        """Free the copies of a training whose rescue is dropped."""
        self.departure.withdraw(training)
        with suppress(Refused):
            await self._process.call(calls.Forget(calls.key_of(training)))

    def close(self) -> None:
        self.departure.close()
        self._process.close()

    def _listen(self, address: str) -> int:
        ports = self._options.rdzv_conf.master_port_range
        if ports is not None and ports[1] - ports[0] + 1 < PORTS_MIN:
            self._warn(f"no snapshot goes to a partner: master_port_range has fewer than {PORTS_MIN} ports")
            return 0
        try:
            listener = StorePorts().listen(ports, address)
        except NoPort as why:
            self._warn(f"no snapshot goes to a partner: {why}")
            return 0
        self._process.listen(listener)
        return int(listener.getsockname()[1])
