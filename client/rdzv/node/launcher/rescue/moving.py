"""What a launcher asks of its mover: to follow the rounds, to hand shards over, and to find and remove a bucket's."""

from __future__ import annotations

import asyncio
import errno
import os
import secrets
import shlex
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import asdict, replace

from rdzv.bare.wire import RESCUE_MOVER
from rdzv.compat.swallowed import suppress
from rdzv.mover.settings import Settings
from rdzv.net import credentials
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import messages
from rdzv.node.agent.model import NODE_LOST
from rdzv.node.agent.rescue import sits_out
from rdzv.node.launcher.rescue.mover_process import MoverProcess
from rdzv.node.launcher.worker_links import PLACE
from rdzv.node.processes.ports import NoPort, Ports
from rdzv.rescue.messages import Snapshots
from rdzv.rescue.stores.slots import mover_calls as calls
from rdzv.rescue.stores.slots.label import Label
from rdzv.rescue.stores.slots.slots import Slot
from rdzv.state.errors import Hopeless, Refused
from rendezvousd.common import aio

if TYPE_CHECKING:
    from rdzv.node.agent.state import Agent
    from rdzv.node.cli.options import Options
    from rdzv.node.processes.supervisor import Supervisor

PORTS_MIN = 4  # in `master_port_range`. The stores need a new one for each round
PROBE_S = 20.0
PROMISE_S = 1.0  # the next round waits for this
POLL_S = 0.05


class Moving:
    """All calls belong to the event loop of the launcher. They do nothing in a job that needs no mover."""

    def __init__(self, options: Options, warn: Callable[[str], None], inform: Callable[[str], None]) -> None:
        self.bucket = options.rescue_bucket
        self.has_promised = False  # the partner takes this node's shards if the job goes on without it
        self._options = options
        self._warn = warn
        self._inform = inform
        self._process = MoverProcess(warn)
        self._wants_partner = options.max_nodes > 1 and options.rescue_bandwidth != 0
        self._port: int | None = None  # 0: there is none
        self._held: Sequence[tuple[Slot, Label]] = ()  # from `promise` to `deliver`
        self._is_only_way = False
        self._promising: asyncio.Future[str] | None = None  # its result is why the partner has declined
        self._deliveries: set[asyncio.Future[None]] = set()
        self._stored = ""  # the last training of which the bucket has a snapshot
        self._is_hurried = False
        self._salvage: calls.Salvage | None = None
        self._may_lack_host = False  # since the last round

    @property
    def copy_bytes(self) -> int:
        return self._process.copy_bytes

    async def start(self, tasks: aio.TaskGroup, supervisor: Supervisor, node_uid: str) -> None:
        options = self._options
        continued = options.rescue_from_bucket or (options.lineage if options.continues else "")
        with suppress(OSError, TimeoutError):
            if options.rescue_dir and not self.bucket and not options.rehearse:
                lacks_rename = await run_blocking(partial(_lacks_rename, options.rescue_dir), within_s=PROBE_S)
                self.bucket = options.rescue_dir if lacks_rename else ""
        if self._wants_partner or self.bucket:
            settings = Settings(
                launcher=node_uid,
                uses_tls=credentials.uses_tls(),
                bandwidth=options.rescue_bandwidth,
                bucket=self.bucket,
                lineage=options.lineage,
                chain=options.chain,
                continued=continued,
            )
            self._process.start(tasks, supervisor, settings)

    async def of_earlier_jobs(self) -> list[calls.StoredTraining]:
        """Return the trainings in the bucket that this job continues.

        With `--rescue-from`, raises Refused if the bucket cannot be read, and Hopeless if it has no such rescue.
        """
        named = self._options.rescue_from_bucket
        if not self.bucket or not (named or self._options.continues):
            return []
        await self._process.started()
        try:
            found = await self._process.call(calls.Recall(), stall_s=calls.LISTING_S)
        except Refused as why:
            line = f"cannot look for the rescues of earlier jobs in {self.bucket}: {why}"
            if named:
                raise Refused(line) from None
            self._warn(line)
            return []
        if named and not found:
            raise Hopeless(f"{self.bucket} has no rescue {named}; a job removes it when it succeeds")
        return found

    def port(self, address: str) -> int:
        """Return the port for an offer at this address. 0: the node can be no partner."""
        if not self._wants_partner or not self._process.is_running:
            return 0
        if self._port is None:
            self._port = self._listen(address)
        return self._port

    def follow(self, agent: Agent) -> None:
        """Give the mover each new round. A later leader does not know its partners, so the first message counts."""
        desired = agent.desired_state
        last = self._process.seat
        # The dead host may have had the daemon.
        self._may_lack_host = agent.away is not None or agent.break_kind == NODE_LOST
        if desired is None or desired.active_round_uid in ("", last.round_uid):
            return
        seat = calls.Enter(
            round=desired.watermark.round,
            round_uid=desired.active_round_uid,
            job_uid=agent.watermark.job_uid,
            partners=desired.partners,
        )
        if agent.worker_group is not None and agent.is_current:
            given = agent.worker_group.assignment
            self._held = ()
            self._process.enter(
                replace(seat, first_rank=given.first_rank, workers=given.slots, world_size=given.world_size)
            )
        elif sits_out(agent):
            self._process.enter(seat)

    def note_training(self, training: str) -> None:
        seat = self._process.seat
        if os.fsencode(training) not in seat.trainings:
            self._process.enter(replace(seat, trainings=(*seat.trainings[-1:], os.fsencode(training))))

    def note_snapshots(self, saved: Snapshots) -> None:
        """Note where the workers have the snapshots of their present training."""
        for stem in self._process.seat.trainings[-1:]:
            if saved.in_folder:
                self._stored = os.fsdecode(stem)
            is_only_at_partners = saved.beyond_host > saved.in_folder
            self._salvage = calls.Salvage(stem=stem, step=saved.beyond_host) if is_only_at_partners else None

    def free_copies(self) -> None:
        """Free the copies for other nodes, because the workers of this round need the memory to start."""
        self._process.enter(replace(self._process.seat, keeps_copies=False))

    def describe(self) -> dict[str, Any]:
        """Return the mover's fields of RESCUE_JOB."""
        seat = self._process.seat
        has_partner = seat.partners is not None and seat.partners.partner is not None
        return {
            "dir": "" if self.bucket else self._options.rescue_dir,
            "bucket": self.bucket,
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

    async def promise(self, held: Sequence[tuple[Slot, Label]], *, is_only_way: bool) -> None:
        """Offer these shards to the partner, when the workers have ended. `is_only_way`: no folder could take them."""

        async def promise() -> str:
            try:
                self.has_promised = await self._process.call(request)
            except Refused as why:
                return str(why)
            return ""

        self._held = held
        self._is_only_way = is_only_way
        self.has_promised = False
        request = calls.Promise(self._process.seat.round_uid, list(dict.fromkeys(shard.name for _, shard in held)))
        if self._port:
            self._promising = asyncio.ensure_future(promise())
            if is_only_way:
                await asyncio.wait([self._promising], timeout=PROMISE_S)

    def deliver(self, *, to_partner: bool = True) -> None:
        """Begin to send the promised shards, because the job goes on without this node or has failed."""
        held = self._held
        self._held = ()
        if held and to_partner and self._promising is not None:
            self._begin(self._hand_over(self._promising, max(shard.name for _, shard in held).step))
        if held and self.bucket:
            self._begin(self._upload(held))

    def salvage(self) -> None:
        """Begin to write the partners' snapshot if this node leaves after a host has died. No newer one is complete."""
        if self._salvage is not None and self._may_lack_host:
            self._begin(self._write_copies(self._salvage))

    async def wait(self) -> None:
        """Return when the deliveries have ended, or after `hurry`."""
        while self._deliveries and not self._is_hurried:
            await asyncio.wait(self._deliveries, timeout=POLL_S)

    def hurry(self) -> None:
        self._is_hurried = True

    async def forget(self, training: str) -> None:
        self._held = [(slot, shard) for slot, shard in self._held if shard.training != training]
        with suppress(Refused):
            await self._process.call(calls.Forget(calls.key_of(training)), stall_s=calls.LISTING_S)

    async def remove(self, trainings: Iterable[str]) -> None:
        """Remove the trainings of a job that has succeeded from the bucket."""
        try:
            for training in trainings if self.bucket else ():
                await self._process.call(calls.Remove(calls.key_of(training)), stall_s=calls.LISTING_S)
        except Refused as why:
            if self._stored:
                self._warn(f"cannot remove the job's snapshots from {self.bucket}: {why}")
        self._stored = ""

    def leftovers(self) -> list[str]:
        """Return the line about what stays in the bucket, if anything."""
        if not self.bucket or not self._stored:
            return []
        place = shlex.quote(f"{self.bucket}/{calls.key_of(self._stored)}")
        return [f"snapshots stay in the bucket; to go on from there, run the command again with --rescue-from={place}"]

    def close(self) -> None:
        for task in filter(None, (self._promising, *self._deliveries)):
            task.cancel()
        self._process.close()

    def _listen(self, address: str) -> int:
        ports = self._options.rdzv_conf.master_port_range
        if ports is not None and ports[1] - ports[0] + 1 < PORTS_MIN:
            self._warn(f"no snapshot goes to a partner: master_port_range has fewer than {PORTS_MIN} ports")
            return 0
        try:
            listener = Ports().listen(ports, address)
        except NoPort as why:
            self._warn(f"no snapshot goes to a partner: {why}")
            return 0
        self._process.listen(listener)
        return int(listener.getsockname()[1])

    def _begin(self, delivery: Awaitable[None]) -> None:
        task = asyncio.ensure_future(delivery)
        self._deliveries.add(task)
        task.add_done_callback(self._deliveries.discard)

    async def _hand_over(self, promising: Awaitable[str], step: int) -> None:
        problem = await promising
        partner = ""
        try:
            if self.has_promised:
                partner = await self._process.call(calls.HandOver())
        except Refused as why:
            problem = str(why)
        if problem and self._is_only_way and not self.bucket:
            self._warn(f"cannot hand the shards of this node over to its partner: {problem}")
        if partner and self._is_only_way:
            self._inform(f"node {partner} has taken over this node's shards up to step {step}")

    async def _write_copies(self, request: calls.Salvage) -> None:
        try:
            size = await self._process.call(request, stall_s=calls.TRANSFER_S)
        except Refused as why:
            self._warn(f"cannot write the copies of another node's shards: {why}")
            return
        if size:
            self._stored = os.fsdecode(request.stem)
            self._inform(f"this node has written step {request.step}, with its copies of another node's shards")

    async def _upload(self, held: Sequence[tuple[Slot, Label]]) -> None:
        for name in dict.fromkeys(shard.name for _, shard in held):
            began_at = time.monotonic()
            shards = {shard.ranks: (slot, shard) for slot, shard in held if shard.name == name}
            try:
                for slot, shard in shards.values():
                    request = calls.Write(stem=os.fsencode(shard.training), shard=calls.keyed(shard))
                    await self._process.call(request, [slot.fd], stall_s=calls.TRANSFER_S)
                    self._stored = shard.training
            except Refused as why:
                self._warn(f"cannot write the shards of this node to {self.bucket}: {why}")
                return
            size = sum(shard.end for _, shard in shards.values())
            self._inform(messages.shards_written(name.step, size, time.monotonic() - began_at, self.bucket))


def _lacks_rename(folder: str) -> bool:
    """Return whether files in this folder can be written, but not renamed. Raises OSError."""
    existing = next(path for path in (Path(folder), *Path(folder).parents) if path.exists())
    probe = existing / f".rdzv-{secrets.token_hex(8)}"
    try:
        probe.write_bytes(b"")
        try:
            probe = probe.rename(f"{probe}.renamed")
        except OSError as error:
            return error.errno in (errno.ENOSYS, errno.ENOTSUP, errno.EPERM, errno.EXDEV)
        return False
    finally:
        with suppress(OSError):
            probe.unlink()
