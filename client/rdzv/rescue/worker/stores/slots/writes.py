"""Write a slot to the folder or the bucket in the background, so that a snapshot outlives its host."""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage import mover_calls, posting
from rdzv.rescue.storage.core import choice, copying
from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.core.retention import SPARED_CHECKPOINTS, Medium
from rdzv.rescue.storage.places import media
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.place import PROBE_S, may_pass, within
from rdzv.rescue.storage.places.slots import IN_USE, Slot
from rdzv.rescue.worker import job, launcher_link
from rdzv.rescue.worker.files import room
from rdzv.rescue.worker.stores.slots import filing, pace, remote
from rdzv.rescue.worker.stores.slots.cover import WRITE_BYTES_A_S
from rdzv.rescue.worker.stores.slots.image import Image
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.plan import Sender
from rdzv.rescue.worker.stores.slots.step_times import core_times
from rdzv.state import meanwhile
from rdzv.state.errors import Refused, reason
from rendezvousd.common.durations import age_text
from rendezvousd.common.text import size_text

OVERDUE_FACTOR = 3


class Target(NamedTuple):
    """What a rank writes to. The default stands for a folder that has not answered yet."""

    medium: Medium = Medium.DISK
    disk_bytes: float = math.inf  # the size of a `Medium.DISK`


def target_of(training: str) -> Target:
    """This waits at most a few seconds for the file system."""

    def look() -> Target:
        medium = media.medium_of(training)
        return Target(medium, media.size_of_disk(training) or math.inf) if medium is Medium.DISK else Target(medium)

    with suppress(OSError, Refused):
        return Target(Medium.BUCKET) if job.present().bucket else within(PROBE_S, look)
    return Target()


class Writes:
    """Writes one rank's slots, one at a time. No call but `wait` blocks.

    Its threads do not keep a process alive whose folder hangs.
    """

    def __init__(
        self, files: Files, rank: int, parts: ShardTensors, target: Target, *, filed_step: int, resumed_step: int = 0
    ) -> None:
        self._resumed_step = resumed_step
        self.target = target
        self.is_local = files.is_local
        room.note_checkpoint(0, is_complete=True)  # that of an earlier training does not count
        self.has_step = bool(filed_step)
        self.is_put_off = False  # see `pace.puts_off_writes`; the voter sets it
        self.is_relayed = False  # see `Plan.relays`; the voter sets it
        self.is_in_memory = False  # a whole snapshot that no copy may overwrite; the voter sets it
        self.has_resumed_from_memory = False  # on all ranks
        self.problem = ""  # of the last write on this rank
        self.took_s = 0.0
        self.step = filed_step  # the newest one that all ranks have delivered; 0: none
        self.promised_s: float | None = None  # the most that a dead host costs, as the job has said
        self.interval = pace.Interval()  # the voter sets that of the present plan
        self._delay_s = 0.0  # for which the last write has kept the training from its core; only rank 0 measures it
        self._files = files
        self._given_s = job.present().write_interval_s
        self._rank = rank
        self._parts = parts
        self._thread: threading.Thread | None = None
        self._label: Label | None = None  # from `begin` to `end`
        self._rests_since = -math.inf
        self._retries_at = -math.inf
        self._slowest_s = 0.0  # the last write on any rank
        self._disk_share = 0.0  # see `pace.rest_s`
        self._is_resumed = False  # the present write
        self._due_at: float | None = None  # of the next or present write. The interval counts from there
        self._printed_s = math.nan
        self._has_warned = False
        self._has_tidied = False
        self._has_named_leftovers = False
        self._removed: Label | None = None  # it has given way before the end of its write was known
        self._whole: list[Name] = []  # the last snapshots that this round has written

    @property
    def outlives_host(self) -> bool:
        return copying.storage_outlives_host(self.target.medium, is_local=self.is_local, nodes=_nodes())

    @property
    def has_own_disk(self) -> bool:
        return self._files.is_local and self.target.medium is Medium.DISK

    @property
    def rest_s(self) -> float:
        """The time from one write to the next."""
        if self._given_s is not None:
            return self._given_s
        rest_s = pace.rest_s(self._slowest_s, _nodes(), disk_share=self._disk_share, is_relayed=self.is_relayed)
        return max(rest_s, self.interval.rest_s(self._delay_s))

    @property
    def lag_s(self) -> float:
        """The greatest age of the step in storage."""
        return max(self.rest_s, self._slowest_s) + self._slowest_s

    @property
    def overdue_s(self) -> float:
        """The time after which the present write is unusually slow. 0: there is none."""
        return 0.0 if self._label is None else OVERDUE_FACTOR * self.expected_s(self._label)

    def expected_s(self, label: Label) -> float:
        """Return the time of a write of this shard's snapshot: that of the last one, or else an assumption."""
        return self._slowest_s or self._files.bytes_of(label, self.target.medium) / WRITE_BYTES_A_S

    @property
    def place(self) -> str:
        return place_of(self._files)

    def state(self) -> Sender:
        if self._thread is not None and self._thread.is_alive():
            return Sender.BUSY
        if self._label is not None:
            return Sender.FAILED if self.problem else Sender.RESTING
        left_s = max(self._rests_since + self.rest_s, self._retries_at) - time.monotonic()
        if (self.is_put_off and self.step >= self._resumed_step) or not self.interval.is_over(left_s):
            return Sender.RESTING
        if self._due_at is None and self._rests_since > -math.inf and self.interval.steps == 1:
            self._due_at = time.monotonic()
        return Sender.READY

    def note_resume_from_memory(self, label: Label) -> None:
        """Let the folder's snapshots give way from now on, because the first step may repeat a save that has failed."""
        self.has_resumed_from_memory = True
        self.is_in_memory = True
        self.give_way(label)

    def tidy_if_put_off(self, label: Label, resumed: Label | None) -> None:
        """Do once what the first write would, or each preemption would leave one more snapshot in the folder."""

        def tidy() -> None:
            with suppress(OSError, Refused):
                shards = [shard for shard in self._files.labels() if resumed is None or shard.name == resumed.name]
                if (kept := choice.newest_complete(shards)) is not None:
                    filing.tidy(
                        self._files, kept.name, is_complete=True, whole=[], with_bucket=False, keeps_spare=False
                    )

        if self.is_put_off and not self._has_tidied:
            self._has_tidied = True
            self.give_way(label)
            if self._files.is_tidied_by(self._rank):
                self._start(threading.Thread(target=tidy))

    def begin(self, slot: Slot, label: Label, *, is_resumed: bool = False) -> None:
        """Of several replicas, the first one writes, or the first one on each private disk.

        Of the snapshot that the round `is_resumed` from, each rank writes what its slot has. The rest is elsewhere.
        """
        self._is_resumed = is_resumed
        self._has_tidied = True  # `end` does that
        self.problem = ""
        self._label = label
        self._due_at = self._due_at or time.monotonic()
        self.give_way(label)
        is_first = label.ranks[0] == self._rank
        is_writer = is_first or (not job.present().bucket and self._files.is_written_by(self._rank, label))
        if slot.label() == label if is_resumed else is_writer:
            self._start(threading.Thread(target=self._write, args=(slot, label)))

    def end(self, took_s: float, problem: str) -> None:
        """Rest, and remove what the write has made useless. The arguments are the worst of all ranks."""
        label = self._label
        assert label is not None
        self._label = None
        self.give_way(label)
        if problem or not self._is_resumed:
            self.rest(label, took_s, has_failed=bool(problem))
        if not problem:
            self.has_step = label is not self._removed
            self.step = label.name.step if self.has_step else 0
        elif not self._has_warned:
            launcher_link.log_on_rank_0(
                f"cannot write the shards to {place_of(self._files)}: {problem}. If a node dies or leaves, the job "
                "repeats the steps since its last write or checkpoint"
            )
        self._has_warned = bool(problem)
        if self._files.is_tidied_by(self._rank) and not self._is_resumed:
            self._start(threading.Thread(target=self._tidy, args=(label.name, not problem)))

    def rest(self, label: Label, took_s: float, *, has_failed: bool) -> None:
        """Pause after a write that has taken this long on the slowest rank. A line names the first pause, and one that
        has doubled or halved, if the job needs these writes to survive a host."""
        self._slowest_s = took_s
        if not has_failed:
            self._disk_share = self._files.bytes_of(label, self.target.medium) / self.target.disk_bytes
        self._rests_since = self._due_at or time.monotonic()
        self._due_at = None
        rest_s = self.rest_s
        self._retries_at = time.monotonic() + max(rest_s, pace.RETRY_S) if has_failed else -math.inf
        if has_failed or self.is_put_off or not self.outlives_host:
            return
        every_s = max(rest_s, took_s)
        self.promised_s = self.lag_s
        if not self._parts.is_on_each_node and not self._printed_s / 2 <= rest_s <= 2 * self._printed_s:
            self._printed_s = rest_s
            lost = "together with its partner" if job.present().has_partner else "with the only copy of a shard"
            launcher_link.log_on_rank_0(
                f"a snapshot of {size_text(label.snapshot_bytes)} is written every {age_text(every_s)}, so a "
                f"host that dies {lost} costs up to {age_text(self.promised_s)} "
                "(--rescue-write-interval)"
            )

    def wait(self) -> None:
        if self._thread is not None:
            meanwhile.join(self._thread)

    def _tidy(self, name: Name, is_complete: bool) -> None:
        with_bucket = bool(job.present().bucket) and self._rank == 0
        try:
            filing.tidy(
                self._files,
                name,
                is_complete=is_complete,
                whole=self._whole,
                with_bucket=with_bucket,
                keeps_spare=not self.is_put_off,
            )
        except (Refused, OSError) as error:  # the next complete snapshot tries these again
            if with_bucket and is_complete and not may_pass(error) and not self._has_named_leftovers:
                self._has_named_leftovers = True
                launcher_link.log_on_rank_0(
                    f"cannot remove old snapshots in {place_of(self._files)}, so they pile up there: {reason(error)}"
                )
        if is_complete:
            self._whole = [*self._whole[-1:], name]

    def _has_other_copy(self) -> bool:
        return self.is_in_memory or 0 < self.step <= room.checkpoint_step()

    def _note_removal(self) -> None:
        if not job.present().bucket:
            self._removed = self._label
            self.step = 0
            self.has_step = False

    def give_way(self, label: Label) -> None:
        """Let the folder's snapshots give way to the script's files. Launchers and earlier rounds write some too."""
        if self._files.is_tidied_by(self._rank):
            needed = SPARED_CHECKPOINTS * self._files.bytes_of(label, self.target.medium)
            room.keep_free_of_snapshots(Path(self._files.training), needed, self._note_removal, self._has_other_copy)

    def _start(self, thread: threading.Thread) -> None:
        thread.name = "rdzv-shard-write"
        thread.daemon = True
        try:
            thread.start()
        except RuntimeError as error:  # as at a container's limit of processes. The vote reports it to all ranks
            self.problem = reason(error)
        else:
            self._thread = thread

    def _write(self, slot: Slot, label: Label) -> None:
        began_at = time.monotonic()
        began_with = core_times()
        try:
            require_finite(slot, label)  # or it would replace the last good snapshot
            checked_s = time.monotonic() - began_at
            self.took_s = checked_s + store(self._files, slot, label)
            if self.target == Target():
                self.target = target_of(self._files.training)
        except Exception as error:  # noqa: BLE001  the other ranks must learn of any failure
            self.problem = reason(error)
            if not job.present().bucket:
                self.problem += f" (on host {os.uname().nodename})"
            self.took_s = time.monotonic() - began_at
        if self._rank == 0:
            self._delay_s = core_times().since(began_with).waited_s


def _nodes() -> int:
    return int(os.environ.get("GROUP_WORLD_SIZE", "1"))


def place_of(files: Files) -> str:
    return job.present().bucket or str(files.path)


def store(files: Files, slot: Slot, label: Label) -> float:
    """Write a shard to the bucket, or else to the folder. Return the seconds. Raises Refused and OSError."""
    if not job.present().bucket:
        return filing.write(posting.door(), files, slot, label)
    request = mover_calls.Write(
        stem=os.fsencode(files.training), shard=mover_calls.keyed(label), is_local=files.is_local
    )
    return remote.call(request, [slot.fd], stall_s=mover_calls.TRANSFER_S)


def require_finite(slot: Slot, label: Label) -> None:
    """Raises Refused. The slot may be freed between two tensors."""

    @contextmanager
    def reading() -> Iterator[None]:
        with IN_USE:
            if slot.label() != label:
                raise Refused("its slot has been freed")
            yield

    with reading():
        image = Image(slot.fd, label)
    image.require_finite(reading)
