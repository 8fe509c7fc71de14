"""Send a slot to the memory of this node's partner, or a written shard to its disk, so that it outlives this host."""

from __future__ import annotations

import math
import os
import threading
import time

from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.mover_calls import Send, keyed
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker import job, launcher_link
from rdzv.rescue.worker.stores.slots import pace, remote, slowdown
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.plan import Sender
from rdzv.rescue.worker.stores.slots.slowdown import CoreTimes, Span
from rdzv.rescue.worker.stores.slots.step_times import StepTimes, core_times
from rdzv.rescue.worker.stores.slots.writes import require_finite
from rdzv.state import meanwhile
from rdzv.state.errors import reason
from rendezvousd.common.durations import age_text

INTERVAL_MIN_S = 0.1  # each transfer has a fixed cost of a few milliseconds
SIDES = 2  # a node also receives a shard, which takes about the CPU time of sending one
RETRY_MIN_S = 0.5
FAILURES_MIN = 2  # in a row, for a line. The first one may be the death of the partner, or of its mover
LONG_S = 10.0  # a shorter lag gets no line
LIMITED_FACTOR = 20  # a transfer within the automatic limit takes at most this many times as long as one without
LOSS = "A host that dies costs the steps since the last write to shared storage, or since the last checkpoint"
UNPAIRED = (
    "a node has no partner, because it has no mover or has --rescue-bandwidth=0. Its death costs the steps since the "
    "last write to shared storage, or since the last checkpoint"
)


class Sends:
    """Has the methods of `Writes`. The mover limits the rate, and rank 0 adds a rest if the steps slow down."""

    def __init__(self, rank: int, parts: ShardTensors, times: StepTimes, *, is_local: bool, kept: Name | None) -> None:
        """`kept`: a snapshot that the partners have from an earlier round."""
        self.problem = ""
        self.took_s = 0.0
        self.step = 0
        self.outlives_host = True  # False: only for some nodes
        self.promised_s: float | None = None
        self.interval = pace.Interval()
        self.written_lag_s = 0.0  # see `Writes.lag_s`; the voter sets it
        self._is_from_file = False  # the present or last transfer
        self._is_urgent = not job.present().has_fixed_bandwidth  # until the first one of the round has arrived
        self._rank = rank
        self._parts = parts
        self.times = times
        self._is_local = is_local
        self._kept = kept
        first = rank - int(os.environ.get("LOCAL_RANK", "0"))
        self._own_node = range(first, first + int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
        self._has_partner = job.present().has_partner  # otherwise this rank only keeps what the others send
        self._gives_way = rank == 0 and not job.present().has_fixed_bandwidth
        self._thread: threading.Thread | None = None
        self._is_checked = threading.Event()
        self._label: Label | None = None  # from `begin` to `end`
        self._began = self._now()
        self._began_with = CoreTimes(0.0, 0.0)
        self._cpu_s = 0.0  # of the last transfer on this node, for this rank
        self._compared: tuple[Span, Span] | None = None  # the steps of the last transfer, and its end
        self._slowdown = slowdown.Slowdown()
        self._rests_until = -math.inf
        self._failures = 0
        self._printed_s = LONG_S / 2

    def state(self) -> Sender:
        """A rank may be ready for the next transfer in the vote that ends this one."""
        if self._thread is not None and self._thread.is_alive():
            return Sender.BUSY
        if self._label is not None and self.problem:
            return Sender.FAILED
        if self._label is not None:
            needs_quiet_step = self._must_compare(self._label)
        else:
            needs_quiet_step = self._compared is not None and not self._since(self._compared[1]).steps
        has_rested = self.interval.is_over(self._rests_until - time.monotonic())
        rests = needs_quiet_step or self._parts.is_on_two_hosts or not has_rested
        return Sender.RESTING if rests else Sender.READY

    def begin(self, slot: Slot | None, label: Label) -> None:
        """Without a slot, the mover reads the file of the shard."""
        self._is_from_file = slot is None
        if self._compared is not None:
            during, ended = self._compared
            self._slowdown.compare(during, self._since(ended))
        self._compared = None
        self.problem = ""
        self._label = label
        self._began = self._now()
        self._began_with = core_times()
        self._rests_until = time.monotonic() + max(INTERVAL_MIN_S, self._paying_rest_s())
        self._is_checked.clear()
        self._thread = None
        thread = threading.Thread(target=self._send, args=(slot, label), name="rdzv-shard-send", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:  # as at a container's limit of processes. The vote reports it to all ranks
            self.problem = reason(error)
        else:
            self._thread = thread

    def end(self, took_s: float, problem: str) -> None:
        label = self._label
        assert label is not None
        self._label = None
        if problem:
            self._note_failure(problem)
            return
        if self._failures >= FAILURES_MIN:
            launcher_link.log_on_rank_0("the partners get the snapshots again")
        self._failures = 0
        self._kept = label.name
        self.step = label.name.step
        during = self._since(self._began)
        written_lag_s = self.written_lag_s if self._is_from_file else 0.0
        if self._is_urgent:  # its cost says nothing of the next ones
            self._is_urgent = False
            self._promise(written_lag_s + 2 * took_s, during, more_s=2 * LIMITED_FACTOR * took_s)
            return
        rest_s = 0.0
        if self._must_compare(label):
            self._compared = during, self._now()
            rest_s = self._slowdown.rest_s(took_s, during)
            self._rests_until = max(self._rests_until, time.monotonic() + rest_s)
        self._note_delay(during)
        self._promise(written_lag_s + 2 * took_s + rest_s, during, more_s=self._paying_rest_s())

    def wait(self) -> None:
        if self._thread is not None and not self._is_from_file:
            meanwhile.join(self._thread)

    def close(self) -> None:
        """Return when the thread no longer uses torch, which would abort an interpreter that exits."""
        if self._thread is not None:
            self._is_checked.wait()

    def _send(self, slot: Slot | None, label: Label) -> None:
        began_at = time.monotonic()
        with_tensors = self._must_send_tensors(label)
        try:
            if with_tensors and slot is not None:
                require_finite(slot, label)  # or it would replace a good copy
            self._is_checked.set()
            request = Send(
                stem=os.fsencode(label.training),
                shard=keyed(label),
                keep=self._kept,
                is_local=self._is_local,
                with_tensors=with_tensors,
                from_file=slot is None,
                is_urgent=self._is_urgent and self._failures < FAILURES_MIN,
            )
            if self._has_partner:
                sending_s = remote.call(request, [] if slot is None else [slot.fd])
                self._cpu_s = time.thread_time() + SIDES * sending_s
        except Exception as error:  # noqa: BLE001  the other ranks must learn of any failure
            self.problem = reason(error)
        self._is_checked.set()
        self.took_s = time.monotonic() - began_at

    def _must_send_tensors(self, label: Label) -> bool:
        """Of several replicas the first one sends, and none if another node has one."""
        return self._has_partner and label.ranks[0] == self._rank and self._is_only_here(label)

    def _is_only_here(self, label: Label) -> bool:
        return all(rank in self._own_node for rank in label.ranks)

    def _node_bytes(self, label: Label) -> int:
        return label.end * len(self._own_node) if self._is_only_here(label) else 0

    def _must_compare(self, label: Label) -> bool:
        during = self._since(self._began)
        return self._gives_way and not self._slowdown.is_negligible(self._node_bytes(label), self.took_s, during)

    def _paying_rest_s(self) -> float:
        return self.interval.rest_s(self._slowdown.cost_s(self.took_s)) if self._gives_way else 0.0

    def _note_delay(self, during: Span) -> None:
        training = core_times().since(self._began_with)
        self._slowdown.note_delay(slowdown.delay_s(self._cpu_s * len(self._own_node), during, training))

    def _note_failure(self, problem: str) -> None:
        """The partner may have lost its copies too, so the job no longer counts on them."""
        self._rests_until = time.monotonic() + min(RETRY_MIN_S * 2 ** min(self._failures, 10), pace.RETRY_S)
        self._failures += 1
        self.step = 0
        self.promised_s = None
        if self._failures == FAILURES_MIN:
            launcher_link.log_on_rank_0(f"cannot send the snapshots to a partner: {problem}. {LOSS}")

    def _promise(self, lag_s: float, during: Span, *, more_s: float) -> None:
        """Print a lag that has doubled. Transfers begin and end only between steps, which adds to the promise."""
        if lag_s > 2 * self._printed_s:
            self._printed_s = lag_s
            launcher_link.log_on_rank_0(
                f"the copies at the partners lag behind, so a host that dies costs about {age_text(lag_s)} "
                "plus the interval between copies "
                f"({'--rescue-write-interval' if self._is_from_file else '--rescue-bandwidth'})"
            )
        if self.outlives_host:
            self.promised_s = 2 * self._printed_s + during.seconds + more_s

    def _now(self) -> Span:
        return Span(self.times.reached, time.monotonic())

    def _since(self, then: Span) -> Span:
        now = self._now()
        return Span(now.steps - then.steps, now.seconds - then.seconds)
