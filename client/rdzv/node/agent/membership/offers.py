"""The offer: a free node opens a fresh bootstrap store, and reports it together with the last round that is over.

An offer proves that the node has no worker left in that round. The daemon seals the next round from such offers, and
the store of its first node becomes the round's store. No store serves two rounds.
"""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.facts import LeaveRequested, StoreFailed, StoreLost, StoreOpened
from rdzv.node.agent.membership.state import Decided, M, Member, StoreTrouble
from rdzv.node.agent.model import UNSERVED, Offer
from rdzv.node.agent.orders import DropStore, LogLine, OpenStore, Order, Topic
from rendezvousd.common.backports import assert_never

STORE_RETRY_S = 1.0  # between two attempts to open a bootstrap store
TROUBLE_LASTS_S = 10.0  # a store that was open this long ends the trouble before it


def keep_offer(node: M, now: float, *, may_offer: bool) -> Decided[M]:
    """Keep exactly one offer while the node is free, and none otherwise. `may_offer`: False holds back a free node, as
    during a back-off.

    The offer names the last round that is known to be over, and is replaced when that changes. Example: a spare has
    offered itself after round 3. When round 4 is sealed without it, it drops that store and opens another one.
    """
    after, offer = _offerable(node) if may_offer else None, node.offer
    if offer is not None and offer.after == after:
        return node, []
    if after is None:
        node = replace(node, trouble=None)
    orders: list[Order] = [] if offer is None else [DropStore(offer.offer_id)]
    node = replace(node, offer=None)
    if after is None or (node.trouble is not None and now < node.trouble.retry_at):
        return node, orders
    suffix = "" if node.config.serves_stores else UNSERVED
    offer = Offer(offer_id=f"{node.config.node_uid}-{node.offers_made + 1}{suffix}", after=after)
    return replace(node, offer=offer, offers_made=node.offers_made + 1), [*orders, OpenStore(offer.offer_id)]


def _offerable(node: Member) -> str | None:
    """Return the uid of the round that an offer has to name as over; empty before the first round. None: the node may
    not offer, because it has processes, still holds its seat, or leaves."""
    worker_group, desired_state = node.worker_group, node.desired_state
    if not node.no_processes or node.leaving_for_good:
        return None
    if desired_state is None:
        return ""
    if worker_group is not None and node.is_current and not worker_group.cannot_continue:
        return None  # all workers succeeded, and this still counts
    # A round without this node counts as over for it, so it can be ready as a spare.
    return desired_state.watermark.round_uid


def drop_hosted(node: M, now: float) -> Decided[M]:
    """Close the bootstrap store that this node has served for its round, once its own workers are gone and the round is
    no longer active. Until then other nodes may use it."""
    worker_group = node.worker_group
    if not node.hosted or worker_group is None or not worker_group.terminated or node.is_current:
        return node, []
    return replace(node, hosted=""), [DropStore(node.hosted)]


def apply(node: M, fact: StoreOpened | StoreFailed | StoreLost, now: float) -> Decided[M]:
    """Give the offer its port when its store has opened, or drop the offer if the store has failed.

    The loss of the store of the running round ends that round, and a host that can serve no store leaves the job.
    """
    offer = node.offer
    mine = offer is not None and fact.offer_id in (offer.offer_id, "")
    match fact:
        case StoreOpened():
            if offer is None or not mine:
                return node, []  # dropped while it was being opened; its DropStore is already ordered
            opened = replace(offer, port=fact.port, address=fact.address, mover_port=fact.mover_port)
            return replace(node, offer=opened), []
        case StoreFailed():
            return _without_store(node, fact.text, now) if mine else (node, [])
        case StoreLost():
            if fact.unusable and not node.succeeded and not node.leaving_for_good:
                # The next store would fail too, so another round would not help.
                asked = LeaveRequested(signal=0, reason=messages.store_unusable(fact.text))
                return replace(node, leaving=asked), []
            if node.hosted and fact.offer_id in (node.hosted, "") and node.worker_group is not None:
                node = replace(node, hosted="", worker_group=replace(node.worker_group, store_lost=True))
            if offer is None or not mine:
                return node, []
            node, orders = _without_store(node, fact.text, now)
            return node, [DropStore(offer.offer_id), *orders]  # it may be opening again
        case _:
            assert_never(fact)


def _without_store(node: M, text: str, now: float) -> Decided[M]:
    """Drop the offer after its store has failed with the error `text`, and set when to open the next one: at once after
    the first failure, which is printed, and after STORE_RETRY_S from then on."""
    before = node.trouble if node.trouble is not None and now < node.trouble.retry_at + TROUBLE_LASTS_S else None
    if before is None:
        trouble = StoreTrouble(since=now, retry_at=now, text=text)
        return replace(node, offer=None, trouble=trouble), [LogLine(Topic.WARN, messages.store_failed(text))]
    return replace(node, offer=None, trouble=replace(before, retry_at=now + STORE_RETRY_S, text=text)), []
