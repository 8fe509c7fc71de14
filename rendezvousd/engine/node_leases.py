"""When each node was last alive. This table is separate from the jobs, so a heartbeat only sets a field.

Only a lease that expires becomes an event.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from typing import Protocol

from rendezvousd.common.model import Progress, Tally
from rendezvousd.core.membership.lease_math import Pace, grace_s
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.settings import Timing

TICK_S = 0.1
# One tick counts at most this much time, even if the process was stopped or busy for longer. So messages that arrived
# meanwhile are read before a lease expires.
CREDIT_MAX_S = 2 * TICK_S
# Pauses of this process that are remembered with their lengths. A busy host has a few in an hour.
STALLS_MAX = 64
# The longest estimate of a node's round trip. It only extends the reconnect grace.
ROUND_TRIP_MAX_S = 1.0
# An answer is late after this part of a heartbeat interval. A healthy daemon needs at most half an interval, and a node
# leaves its stream if it receives no answer for two.
LATE = 3 / 4
# A node that waits for an answer tries again on another stream after 25 s at most. If it does not, it is gone.
ANSWER_MAX_S = 30.0
# A node that has sent nothing for this many heartbeats has given up its stream.
HEARD_HEARTBEATS = 2.5
# The time that a peer has to answer a ping. gRPC then ends its streams, exactly as if the peer had closed them.
PING_TIMEOUT_S = 3.0
# For this long after a cut or a pause, streams end that a node has given up during it.
AFTERMATH_S = 2.0
# Streams that end within this time may have one reason.
TOGETHER_S = 1.0

# The longest pause of a node that may pause: longer than a launcher is ever stopped (Ctrl-Z, a debugger).
PAUSE_S = 6 * 24 * 3600.0


class Clock:
    """A monotonic clock that hardly counts pauses of this process (Stall)."""

    def __init__(self, time: Callable[[], float]) -> None:
        self._time = time
        self._ticked_at = time()
        self._now = 0.0
        # end of each pause, and the time that did not count
        self._stalls: deque[tuple[float, float]] = deque(maxlen=STALLS_MAX)

    def now(self) -> float:
        return self._now + min(self._time() - self._ticked_at, CREDIT_MAX_S)

    def tick(self) -> float:
        """Count the time since the last tick, as far as it counts, and return the current time.

        Rule "Stall": Time in which the daemon itself was stopped does not count as silence of a node, nor a launcher's
        own pauses as silence of the daemon.
        Why: Otherwise, a paused daemon would declare every node lost when it resumes, and a paused launcher would break
        its own connection.
        Checked in tests/daemon/sim/test_engine.py.
        """
        before, since = self._now, self._ticked_at
        self._now, self._ticked_at = self.now(), self._time()
        lost_s = (self._ticked_at - since) - (self._now - before)
        if lost_s > TICK_S:
            self._stalls.append((self._ticked_at, lost_s))
        return self._now

    def counted_s(self, real_s: float) -> float:
        """Return how many seconds of this clock passed in the last `real_s` seconds of real time."""
        return max(0.0, real_s - self.stalled_s(real_s))

    def stalled_s(self, real_s: float) -> float:
        """Return the length of the pauses of this process that ended in the last `real_s` seconds of real time."""
        since = self._time() - real_s
        return sum(lost_s for over_at, lost_s in self._stalls if over_at > since)


class Stream(Protocol):
    """The daemon's end of a Join stream."""

    stream_no: int

    def notify(self) -> None:
        """Send the node its desired state."""

    def forget(self) -> None:
        """Apply the next message in full, even if it looks like a heartbeat."""

    def refuse(self, text: str, exit_code: int) -> None:
        """Remove the node for good. `text` is the reason, and its launcher exits with `exit_code`."""

    def fail(self, text: str, *, passing: bool = False) -> None:
        """End the stream with the reason why the node is not served. `passing`: every node should retry, even a new
        one."""


class NodeLease:
    """The lease of one node."""

    __slots__ = (
        "alive_at",
        "attached",
        "away_at",
        "began_at",
        "broke_at",
        "broken",
        "confirmed",
        "has_sent_heartbeat",
        "is_denied",
        "is_gone",
        "late_at",
        "lease_s",
        "may_pause",
        "progress",
        "reported_at",
        "restart_s",
        "round_trip_s",
        "run_id",
        "sent",
        "sent_at",
        "sent_lease_s",
        "sent_on",
        "slot",
        "startup",
        "stepped_at",
        "stream",
        "uid",
        "unanswered_since",
    )

    def __init__(self, run_id: str, uid: NodeUid, stream: Stream, now: float, lease_s: float) -> None:
        self.run_id = run_id
        self.uid = uid
        self.stream = stream
        self.attached = True  # it is in the table
        self.alive_at = now  # last sign of life
        self.reported_at = now  # last message
        self.lease_s = lease_s
        self.broken = False  # its stream broke; it may return within its grace
        self.began_at = now
        self.broke_at = -math.inf  # when its last stream ended or was replaced
        self.is_gone = False  # its launcher has closed the stream without a reason, or may no longer connect
        self.is_denied = False  # the latter
        self.away_at = -math.inf  # the last sign that its link or its process had stalled
        self.unanswered_since: float | None = None  # when its first message after the last answer was read
        self.late_at = -ROUND_TRIP_MAX_S  # when it was last answered late
        self.may_pause = False  # no other node needs its seat, so it is not lost while it is stopped
        self.startup = b""  # the last Startup in a heartbeat
        self.progress: Progress | None = None  # in its last heartbeat
        self.has_sent_heartbeat = False
        self.stepped_at: float | None = None  # the end of the last step in its heartbeats
        self.restart_s = 0.0  # what the last start of its workers took
        self.round_trip_s = 0.0
        self.sent = 0  # the newest revision that it was sent and must apply
        self.sent_at = now  # when it was sent the oldest revision that it has not confirmed
        self.sent_on: Stream | None = None  # the stream on which it was sent the newest revision
        self.sent_lease_s = lease_s  # the lease at that time
        self.confirmed = 0  # the newest revision that it has confirmed
        self.slot = -1

    def record_message(self, heartbeat_s: float, now: float) -> None:
        """Record that a report or a heartbeat has arrived."""
        if self._is_overdue(heartbeat_s, now):
            self.away_at = now
        self.alive_at = self.reported_at = now

    def record_progress(self, progress: Progress | None, now: float) -> None:
        """Record the progress in a heartbeat."""
        steps = _steps_of(progress)
        if progress is None or steps is None:
            self.stepped_at = None
        elif steps != _steps_of(self.progress):
            self.stepped_at = now - progress.idle_s
        self.progress = progress
        self.has_sent_heartbeat = True

    def record_tally(self, tally: Tally, now: float) -> None:
        """Record the tally in a report. A node whose reports change all the time sends no heartbeats."""
        if self.stepped_at is not None:
            self.stepped_at = max(self.stepped_at, now - max(0.0, tally.age_s - tally.span_s))

    def record_sent(self, revision: int, lease_s: float, now: float) -> None:
        """Record that the node was sent this revision and this lease. A shorter lease applies from its next report."""
        if self.sent <= self.confirmed:
            self.sent_at, self.sent_lease_s = now, max(self.lease_s, lease_s)
        self.sent, self.sent_on = revision, self.stream
        self.lease_s = max(self.lease_s, lease_s)

    def record_confirmed(self, revision: int, now: float) -> None:
        """Record that the node has applied this revision."""
        if self.confirmed < self.sent <= revision:
            # The quickest answer shows the network. Slower ones include the time that the launcher needed.
            took_s = min(max(now - self.sent_at, 0.0), ROUND_TRIP_MAX_S)
            self.round_trip_s = took_s if self.round_trip_s == 0.0 else min(took_s, self.round_trip_s)
        elif self.confirmed < revision < self.sent:
            self.sent_at = now  # a newer one is on its way, which was sent later than the confirmed one
        self.confirmed = max(self.confirmed, revision)

    def record_unanswered(self, now: float) -> None:
        """Record that the node sent a message that cannot be answered at once."""
        if self.unanswered_since is None:
            self.unanswered_since = now

    def record_answered(self, heartbeat_s: float, now: float) -> None:
        """Record that the node is answered. It may have sent nothing while it waited, so its lease counts from now."""
        if self.unanswered_since is not None:
            if self._is_late(heartbeat_s, now):
                self.late_at = now
            self.unanswered_since, self.alive_at = None, now

    def record_stream_ended(self, heartbeat_s: float, now: float) -> None:
        """Record the end of the stream. It is no sign of a dead launcher if an answer was late, because a node then
        tries other daemons.

        Rule "Late answer": A node that waits for an answer of the daemon is not silent. If its stream breaks after a
        late answer, it has its whole lease to return.
        Why: A node sends nothing before the first answer, and tries other daemons if an answer is late. Otherwise,
        nodes would be lost because etcd stores nothing for a while.
        Checked in tests/daemon/unit/engine/test_node_leases.py.
        """
        # a late answer may have crossed the end of the stream
        was_late = self._is_late(heartbeat_s, now) or now < self.late_at + ROUND_TRIP_MAX_S
        may_be_keepalive = now - self.reported_at >= PING_TIMEOUT_S
        self.is_gone = not (was_late or may_be_keepalive or self._was_away(heartbeat_s, now))
        # from now on, because the open stream was a sign of life until now
        self.alive_at, self.broken, self.unanswered_since = now, not was_late, None
        self.broke_at = now

    def record_denied(self) -> None:
        """Record that the node's token is no longer valid."""
        self.is_gone = self.is_denied = True

    @property
    def was_closed(self) -> bool:
        """Whether its launcher, or a proxy, has closed a healthy stream."""
        return self.is_gone and not self.is_denied

    def has_stayed(self, since_at: float) -> bool:
        """Return whether its stream has outlived another one that ended at that instant."""
        return not self.broken and self.began_at <= since_at and self.broke_at < since_at - TOGETHER_S

    def is_only_silent(self, heartbeat_s: float, now: float) -> bool:
        """Return whether a cut or a pause can explain why this lease has expired.

        Rule "Closed connection": The end of a stream proves the end of a launcher only if heartbeats and replies were
        on time until then.
        Why: After a delay, a keepalive ends the stream, or the node leaves it to connect again.
        Checked in tests/daemon/sim/test_silence.py.
        """
        if self.is_gone:
            return False
        return self.broken or not self.has_sent_heartbeat or self._was_away(heartbeat_s, now)

    def _was_away(self, heartbeat_s: float, now: float) -> bool:
        return self._is_overdue(heartbeat_s, now) or now < self.away_at + AFTERMATH_S

    def _is_overdue(self, heartbeat_s: float, now: float) -> bool:
        return now - self.alive_at >= (1 + LATE) * heartbeat_s

    def _is_late(self, heartbeat_s: float, now: float) -> bool:
        return self.unanswered_since is not None and now - self.unanswered_since >= LATE * heartbeat_s

    def may_wait(self, now: float) -> bool:
        """Return whether the node may be silent because it waits for an answer."""
        return self.unanswered_since is not None and now < self.unanswered_since + ANSWER_MAX_S

    def deadline(self, timing: Timing) -> float:
        """Return when the node is lost if it sends nothing: by silence, a broken stream, or unconfirmed revisions."""
        if self.may_pause:
            return self.reported_at + PAUSE_S
        if self.broken:
            # The open stream was a sign of life until now, but does not make up for missing messages.
            returns_at = self.alive_at + grace_s(timing, self.round_trip_s, self.lease_s)
            return min(returns_at, self.reported_at + self.lease_s)
        due_at = self.alive_at + self.lease_s
        # the revision may have been sent under a longer lease
        applies_at = self.sent_at + max(self.sent_lease_s, self.lease_s)
        return min(due_at, applies_at) if self.sent > self.confirmed else due_at

    def why(self, now: float) -> str:
        """Return why the node is lost, for people."""
        if self.broken:
            return "its connection broke"
        if now - self.alive_at < self.lease_s:
            return f"it did not apply its desired state for {max(self.sent_lease_s, self.lease_s):g} s"
        return f"silent for {self.lease_s:g} s"


def _steps_of(progress: Progress | None) -> tuple[int, int] | None:
    """Return a value that changes with each reported step. None: no step has ended, or steps are only counted."""
    if progress is None or progress.step is None:
        return None
    return progress.step, 0 if progress.tally is None else progress.tally.intervals


class NodeLeases:
    """All leases, and a timer wheel that finds the expired ones.

    An entry is in the slot of the deadline that it had when it was put there. When this slot is due, an entry with a
    later deadline moves on. So a heartbeat does not touch the wheel.
    """

    def __init__(self, timing: Timing) -> None:
        self._timing = timing
        self._rows: dict[tuple[str, NodeUid], NodeLease] = {}
        self._wheel: dict[int, list[NodeLease]] = {}
        self._turned = 0

    def __len__(self) -> int:
        return len(self._rows)

    def get(self, run_id: str, uid: NodeUid) -> NodeLease | None:
        return self._rows.get((run_id, uid))

    def renew(self, run_id: str, uid: NodeUid, stream: Stream, now: float, pace: Pace) -> NodeLease | None:
        """Return the lease of a node that sent a message on this stream. None if the node has a newer stream.

        Rule "Identity": A node is one launcher process, named by a random uid. A launcher that is started again is
        another node.
        Why: A late message of a dead launcher must not act for its successor.
        Checked in tests/daemon/sim/test_engine_streams.py.
        """
        row = self._rows.get((run_id, uid))
        if row is None:
            row = self._rows[run_id, uid] = NodeLease(run_id, uid, stream, now, pace.lease_s)
            self._put(row)
            return row
        if stream is not row.stream:
            if stream.stream_no < row.stream.stream_no:
                return None
            row.stream = stream
            if not row.broken:
                row.broke_at = now
            row.sent = row.confirmed  # it must confirm again what it receives on this stream
            row.unanswered_since = None
            row.alive_at = now  # a gap before this stream is no reason to leave it
            row.away_at = -math.inf
        row.record_message(pace.heartbeat_s, now)
        row.broken = row.is_gone = row.is_denied = False
        self.grant(row, pace.lease_s)
        return row

    def grant(self, row: NodeLease, lease_s: float) -> None:
        """Give a node that just reported this lease. If it is shorter, the entry may need an earlier slot."""
        shorter = lease_s < row.lease_s
        row.lease_s = lease_s
        if shorter:
            self._put(row)

    def stream_ended(self, row: NodeLease, stream: Stream, heartbeat_s: float, now: float) -> bool:
        """Start the reconnect grace of a node whose newest stream broke. False: it was not its newest one."""
        if row.stream is not stream or not row.attached:
            return False
        row.record_stream_ended(heartbeat_s, now)
        self._put(row)
        return True

    def drop(self, run_id: str, uid: NodeUid) -> None:
        if (row := self._rows.pop((run_id, uid), None)) is not None:
            row.attached = False

    def of_job(self, run_id: str) -> list[NodeLease]:
        """Return all leases of a job. Looks at the leases of all jobs."""
        return [row for row in self._rows.values() if row.run_id == run_id]

    def of(self, run_id: str, uids: Iterable[NodeUid]) -> list[NodeLease]:
        """Return the leases of these nodes of a job. Nodes without a lease are left out."""
        rows = self._rows
        return [row for uid in uids if (row := rows.get((run_id, uid))) is not None]

    def expire(self, now: float) -> list[NodeLease]:
        """Remove the expired leases from the table, and return them."""
        lost = []
        while self._turned * TICK_S <= now:
            for row in self._wheel.pop(self._turned, ()):
                if not row.attached or row.slot != self._turned:
                    continue
                if row.deadline(self._timing) <= now and not row.may_wait(now):
                    self.drop(row.run_id, row.uid)
                    lost.append(row)
                else:
                    self._put(row)
            self._turned += 1
        return lost

    def _put(self, row: NodeLease) -> None:
        row.slot = max(int(row.deadline(self._timing) / TICK_S) + 1, self._turned + 1)
        self._wheel.setdefault(row.slot, []).append(row)
