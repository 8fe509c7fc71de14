"""Join and heartbeat: what a node reports to the daemon, and what a reply or a lost connection changes.

There is no separate message to join. Each heartbeat has the whole `report`, and each reply the whole desired state. So
the first report joins the job, and the same report lets a new daemon rebuild the running round.
"""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent.membership import signs
from rdzv.node.agent.membership.state import Away, Decided, M, Member
from rdzv.node.agent.model import DesiredState, Ended, NodeReport, Removed, Waiting
from rdzv.node.agent.orders import DropStore
from rendezvousd.common.model import JobWatermark, WaitReason
from rendezvousd.common.text_tags import OTHER_HOST


def report(node: Member, *, withholds_offer: bool) -> NodeReport:
    """Return the protocol's part of the node's report. It has the offer only if its store is open and confirmed, and
    unless `withholds_offer` is set, as during a health check."""
    desired, offer = node.desired_state, node.offer
    is_offered = offer is not None and offer.port is not None and not offer.unconfirmed and not withholds_offer
    return NodeReport(
        resumed=node.earlier_term or (desired is not None and node.away is not None),
        lease_s=node.lease_s,
        observed_term=desired.term if desired is not None else "",
        observed_revision=desired.revision if desired is not None else 0,
        watermark=node.watermark,
        worker_group=node.worker_group,
        offer=offer if is_offered else None,
        leaving=node.leaving.reason if node.leaving is not None else None,
        outcome_seen=desired.job_uid if isinstance(node.final_status, Ended) and desired is not None else "",
        drain=None if node.drain is None else (node.drain.reason, node.drain.grace_s),
    )


def lost(node: M, error: str, now: float) -> M:
    """Set `away` after a failed attempt to reach the daemon, and mark an open offer as `unconfirmed`.

    The daemon may have assigned that offer just before it died. So reports leave it out until `answered` knows which
    daemon replies.
    """
    if node.offer is not None and node.offer.port is not None:
        node = replace(node, offer=replace(node.offer, unconfirmed=True))
    away = node.away or Away(since=now, text=error)
    is_news = OTHER_HOST in error and OTHER_HOST not in away.text
    return replace(node, away=replace(away, text=error, reported=away.reported and not is_news))


def answered(node: M, desired: DesiredState, now: float) -> Decided[M]:
    """Clear `away` after any reply, and settle an `unconfirmed` offer.

    The offer stays if the same daemon has replied. Another daemon would not know whether workers have used its store,
    so the store is dropped, and `offers.keep_offer` opens a fresh one.
    """
    old, offer = node.desired_state, node.offer
    since = now if node.unstored is None else node.unstored.since
    unstored = Away(since=since, text=desired.write_trouble) if desired.write_trouble else None
    node = replace(node, away=None, unstored=unstored)
    if offer is None or not offer.unconfirmed:
        return node, []
    if old is not None and old.daemon_id == desired.daemon_id:
        return replace(node, offer=replace(offer, unconfirmed=False)), []
    return replace(node, offer=None), [DropStore(offer.offer_id)]


def is_stale(node: Member, desired: DesiredState) -> bool:
    """Return whether the node already has a later revision from the same term, so that it must ignore `desired`."""
    old = node.desired_state
    return old is not None and old.term == desired.term and desired.revision < old.revision


def adopt(node: M, desired: DesiredState, now: float, *, extends_broken_round: bool) -> M:
    """Make `desired` the node's desired state, raise its watermark, renew the workers' lease, and note a final status.

    A reply renews only the lease of the active round, unless `extends_broken_round` is set, as during a rescue.
    """
    old, status = node.desired_state, desired.status
    is_spare = isinstance(status, Waiting) and status.reason is WaitReason.SPARE
    node = replace(
        signs.received(node, desired, now),
        desired_state=desired,
        watermark=_greatest(node.watermark, desired.watermark),
        earlier_term=node.earlier_term or (old is not None and old.term != desired.term),
        spare_since=(now if node.spare_since is None else node.spare_since) if is_spare else None,
    )
    if node.worker_lease is not None and desired.sent_at is not None:
        round_uid = node.worker_lease.round_uid if extends_broken_round else desired.active_round_uid
        node = replace(node, worker_lease=node.worker_lease.renewed(round_uid, desired.sent_at, desired.lease_s))
    if isinstance(status, Ended | Removed) and accepts_end(node, status):
        since = node.final_status_at if node.final_status is not None else now
        node = replace(node, final_status=status, final_status_at=since)
    return node


def accepts_end(node: Member, status: Ended | Removed) -> bool:
    """Return whether `status` decides how this node exits.

    It does not if the node already leaves for its own reason. A removal also does not replace a known outcome, because
    it comes from a new job with the same run id.
    """
    return node.leaving is None and not (isinstance(node.final_status, Ended) and isinstance(status, Removed))


def _greatest(watermark: JobWatermark, received: JobWatermark) -> JobWatermark:
    """Merge two watermarks of one job into one with the latest round and the most restarts, so that a daemon without
    memory cannot set them back. That of another job replaces the old one."""
    if received.job_uid and received.job_uid != watermark.job_uid:
        return received  # the node's job gave way to an older one, so the old values are void
    newer = received if received.round > watermark.round or not watermark.round else watermark
    charged = received if received.charged_round > watermark.charged_round else watermark
    return replace(
        newer,
        restarts_used=max(watermark.restarts_used, received.restarts_used),
        charged_round=charged.charged_round,
        charged_round_uid=charged.charged_round_uid,
    )
