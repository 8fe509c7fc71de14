"""The answers to nodes, as bytes.

An answer consists of bytes for all nodes of the job, bytes for this node, and the acknowledgement. They are
concatenated, because concatenated protobufs merge.
"""

from __future__ import annotations

from dataclasses import dataclass
from weakref import WeakKeyDictionary

from rendezvousd.common.calls import NO_LIMIT_MS
from rendezvousd.common.explanations import About
from rendezvousd.common.model import WaitReason
from rendezvousd.common.partners import Peer
from rendezvousd.core.assignment import Assigned, Waiting, active_round_uid, desired_state, hang_check, waits_like_all
from rendezvousd.core.diagnosis.ring import neighbours
from rendezvousd.core.hosting.served_job import STANDING, Hosting
from rendezvousd.core.identity.instances import about_wait, why_it_waits
from rendezvousd.core.job import Job
from rendezvousd.core.membership.command import OTHER_COMMAND
from rendezvousd.core.membership.node import Node, NodeUid
from rendezvousd.core.rescue.partners import of_node, staying
from rendezvousd.core.scaling import drains
from rendezvousd.core.status.explain import about, about_spare, cause_at, explain_offer, explain_spare
from rendezvousd.core.store import store_loss
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.delivery import JobEntry
from rendezvousd.engine.waiting import Waiter
from rendezvousd.rpc.replies import (
    add_alerts,
    add_check,
    add_hosts,
    add_unity,
    add_verdict,
    add_work,
    last_cause_pb,
    set_seat,
    status_pb,
    watermark_pb,
)
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import partners_pb

# `seq` (field 31, fixed64) comes last.
SEQ_BYTES = 8
SEQ_TAG = bytes([31 << 3 & 0x7F | 0x80 | 1, 31 >> 4])
# The tag of `neighbours` (field 26), and a length of two bytes, which protobuf also accepts for a small number.
_NEIGHBOUR = b"\xd2\x01%c%c%b"
# How long the common part of a job's answers, which has a countdown, is used again (s).
COMMON_FRESH_S = 0.5
# How long a memo is repeated if it has changed without a new revision, so that no node can confirm it (s).
MEMO_REPEATED_S = 60.0


@dataclass(frozen=True, slots=True)
class _Memo:
    """The memo of a large job. It may have many KiB, so a node receives it only until it has confirmed a revision."""

    data: bytes  # a DesiredState without other fields
    revision: int  # the first one that was sent with it
    repeated_until_at: float

    def confirmed_by(self, now: float) -> int:
        return self.revision + 1 if now < self.repeated_until_at else self.revision


@dataclass(slots=True)
class _Common:
    """The common part of the answers to all nodes of a job.

    `whole` has the text of the failure that broke the last round, mostly a traceback, and `brief` does not. A node that
    has applied revision `failure_since` or a later one has received the text. Two failures may have the same text.
    """

    job: Job
    revision: int
    stale_at: float
    whole: bytes
    brief: bytes
    failure: bytes  # empty: it has no text
    failure_since: int
    heirs: tuple[Peer, ...]
    memo: _Memo | None  # None: `whole` and `brief` have it, if there is one
    waiting: bytes = b""  # the status of all nodes that wait alike; empty: not made yet
    assigned: pb.DesiredState | None = None  # the status of the last member, in which only the seat differs


class Renderer:
    """Makes the answers to nodes, as bytes. Parts that are common to many nodes are made once."""

    def __init__(self, engine: Engine, hosting: Hosting = STANDING) -> None:
        self.engine = engine
        self.hosting = hosting
        self._common: WeakKeyDictionary[JobEntry, _Common] = WeakKeyDictionary()  # entries are dropped with their jobs
        self._own: dict[tuple[str, NodeUid], tuple[object, bytes]] = {}

    def desired_state(self, run_id: str, uid: NodeUid, seq: bytes) -> bytes:
        """Return the DesiredState of a node. `seq` (8 bytes) is acknowledged. Empty if the job does not exist yet, or
        if its current state must not be sent because it is about to change.

        Raises NotLeader if another daemon may lead. Then no node may be answered.
        """
        self.engine.check_lead()
        job_entry = self.engine.job_entries.get(run_id)
        if job_entry is None or job_entry.held_back:
            return b""
        waiter = self.engine.waiter(run_id, uid)
        if waiter is not None:
            return self._outside(job_entry, waiter) + SEQ_TAG + seq
        common = self._common_of(job_entry)
        is_brief = common.failure and self.engine.has_applied(run_id, uid, common.failure_since)
        own = self._own_bytes(job_entry, common, uid)
        memo = common.memo
        if memo is not None and not self.engine.has_applied(run_id, uid, memo.confirmed_by(self.engine.now())):
            own += memo.data
        return b"".join((common.brief if is_brief else common.whole, own, SEQ_TAG, seq))

    def _outside(self, job_entry: JobEntry, waiter: Waiter) -> bytes:
        """Return the answer to a node that waits for the end of the job with its run id: only why it waits."""
        now = self.engine.now()
        message = self._of_daemon(job_entry, why_it_waits(job_entry.job, waiter.report, now))
        message.explain_kind = about_wait(job_entry.job).value
        message.waiting.reason = pb.GATHERING
        message.waiting.left_ms = max(1, int((waiter.until_at - now) * 1000))
        data: bytes = message.SerializeToString()
        return data

    def _of_daemon(self, job_entry: JobEntry, explain: str) -> pb.DesiredState:
        """Return a DesiredState with the fields that do not depend on the job."""
        engine, pace = self.engine, self.engine.pace(job_entry.job.run_id)
        return pb.DesiredState(
            term=engine.term,
            revision=job_entry.revision,
            daemon_id=engine.daemon_id,
            heartbeat_ms=int(pace.heartbeat_s * 1000),
            lease_ms=int(pace.lease_s * 1000),
            retry_max_ms=int(pace.retry_max_s * 1000),
            explain=explain,
            up_ms=int(engine.up_s() * 1000),
            run_id=self.hosting.run_id,
            hosted_by=self.hosting.node,
            host_command=self.hosting.command_digest,
        )

    def refusal(self, text: str, exit_code: int, seq: bytes) -> bytes:
        """Return the answer to a node that is not in any job."""
        removed = pb.Removed(by="rendezvousd", reason=text, exit_code=exit_code, other_command=text == OTHER_COMMAND)
        engine = self.engine
        message = pb.DesiredState(
            term=engine.term,
            revision=engine.revision,  # a node ignores a smaller revision than its last one
            daemon_id=engine.daemon_id,
            explain=text,
            removed=removed,
        )
        return message.SerializeToString() + SEQ_TAG + seq

    def forget(self, run_id: str, uid: NodeUid) -> None:
        """Drop the bytes of a node whose stream is gone."""
        self._own.pop((run_id, uid), None)

    def _common_of(self, job_entry: JobEntry) -> _Common:
        now = self.engine.now()
        kept = self._common.get(job_entry)
        if kept is None or kept.job is not job_entry.job or kept.revision != job_entry.revision or now >= kept.stale_at:
            kept = self._common[job_entry] = self._make_common(job_entry, kept, now)
        return kept

    def _make_common(self, job_entry: JobEntry, last: _Common | None, now: float) -> _Common:
        job = job_entry.job
        message = self._of_daemon(job_entry, self.engine.explain(job_entry))
        message.explain_kind = about(job).value
        message.explain_cause_at = cause_at(job, message.explain)
        message.job_uid = job.uid
        message.write_trouble = self.engine.write_trouble(job.run_id)
        message.active_round_uid = active_round_uid(job)
        message.hang_check = hang_check(job)
        add_check(message, job)
        if self.hosting.moves:
            message.successors.extend(self.engine.successors.of(job))
        add_work(message, job)
        add_unity(message, job)
        add_verdict(message, job)
        memo = _take_memo(message, last, now) if job_entry.is_large else None
        add_hosts(message, job, now)
        if kept_s := store_loss.store_kept_s(job, self.hosting, is_shared=self.engine.shared is not None):
            message.work.store_kept_ms = int(min(kept_s * 1000, NO_LIMIT_MS))
        add_alerts(message, job)
        message.watermark.CopyFrom(watermark_pb(job.watermark, job.uid))
        if job.running is not None and job.running.stop is not None:
            stop = job.running.stop
            message.agreed_stop.CopyFrom(pb.AgreedStop(call=stop.call, reason=stop.cause.text))
        if (cause := last_cause_pb(job)) is not None:
            message.break_cause.CopyFrom(cause)
        whole, last_failure = message.SerializeToString(), message.break_cause.failure
        failure = last_failure.SerializeToString() if last_failure.text else b""
        since = job_entry.revision
        if last is not None and last.failure == failure:
            since = last.failure_since
        elif last is not None and last.revision == job_entry.revision:
            since += 1  # some nodes may have applied this revision without the text
        brief = whole
        if failure:
            last_failure.text = ""
            brief = message.SerializeToString()
        return _Common(job, job_entry.revision, now + COMMON_FRESH_S, whole, brief, failure, since, staying(job), memo)

    def _bad_offer(self, job_entry: JobEntry, node: Node | None) -> str:
        """Return why a node's offer does not count, although the node knows the watermark. Empty: it is not so."""
        if node is None or not (why := explain_offer(job_entry.job, node, self.engine.now())):
            return ""
        return why if self.engine.has_applied(job_entry.job.run_id, node.uid, job_entry.revision) else ""

    def _explain_wait(
        self, message: pb.DesiredState, job_entry: JobEntry, node: Node | None, waiting: Waiting, bad_offer: str
    ) -> None:
        """Set what replaces the explanation for all nodes, unless that one fits."""
        job, text = job_entry.job, ""
        if waiting.reason is WaitReason.SPARE:
            text = explain_spare(job, self.engine.now(), moves=self.hosting.moves, node=node)
            message.explain_kind = about_spare(job).value
        elif job.running is not None and node is not None and node.unfit:
            message.explain_kind = About.OWN_UNFIT.value
        message.explain = f"{text or self.engine.explain(job_entry)}; {bad_offer}" if bad_offer else text
        if message.explain:
            message.explain_cause_at = cause_at(job, message.explain)

    def _own_bytes(self, job_entry: JobEntry, common: _Common, uid: NodeUid) -> bytes:
        job, engine = job_entry.job, self.engine
        kept, running = self._own.get((job.run_id, uid)), job.running
        if kept is not None and running is not None and kept[0] is running:
            return kept[1]
        node = job.nodes.get(uid)
        bad_offer = self._bad_offer(job_entry, node)
        # the nodes of a large job that wait for a round all wait for the same thing
        is_alike = running is None and job_entry.is_large and node is not None and waits_like_all(job, node)
        is_alike = is_alike and not bad_offer
        if is_alike and common.waiting:
            return common.waiting
        it = desired_state(job, uid, engine.now())
        if isinstance(it, Assigned) and node is not None and node.drain is None:
            if common.assigned is None:
                common.assigned = status_pb(it, job.spec.max_restarts, engine.term)
            message = common.assigned
            set_seat(message.assigned, it.round, it.seat)
        else:
            message = status_pb(it, job.spec.max_restarts, engine.term)
        if isinstance(it, Waiting):
            self._explain_wait(message, job_entry, node, it, bad_offer)
        if node is not None and node.drain is not None and node.drain.removed and node.leaving is None:
            grace_s = drains.grace_left_s(job, engine.now())
            message.drain.CopyFrom(pb.Drain(reason=node.drain.reason, grace_ms=max(1, int(grace_s * 1000))))
        data: bytes = message.SerializeToString()
        data += _partners_bytes(job, uid, common.heirs)
        if isinstance(it, Assigned):  # an assignment never changes while its round runs
            for paths in neighbours(it.round.ring, uid):
                data += _NEIGHBOUR % (len(paths) & 0x7F | 0x80, len(paths) >> 7, paths)
            self._own[job.run_id, uid] = (running, data)
        elif is_alike:
            common.waiting = data
        return data


def _take_memo(message: pb.DesiredState, last: _Common | None, now: float) -> _Memo | None:
    """Remove the memo from the common part of the answers, and return it."""
    if not message.work.verdict.memo:
        return None
    apart = pb.DesiredState()
    apart.work.verdict.memo = message.work.verdict.memo
    message.work.verdict.memo = b""
    data = apart.SerializeToString()
    if last is not None and last.memo is not None and last.memo.data == data:
        return last.memo
    is_new_revision = last is None or last.revision != message.revision
    return _Memo(data, message.revision, now if is_new_revision else now + MEMO_REPEATED_S)


def _partners_bytes(job: Job, uid: NodeUid, heirs: tuple[Peer, ...]) -> bytes:
    """Return the field `partners` of a DesiredState. Empty: the node has no part in the transfers of this round."""
    partners = of_node(job, job.nodes[uid], heirs) if uid in job.nodes else None
    return b"" if partners is None else pb.DesiredState(partners=partners_pb(partners)).SerializeToString()
