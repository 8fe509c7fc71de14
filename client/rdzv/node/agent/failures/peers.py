"""The node's part in a check of which nodes reach each other. See rendezvousd.core.failures.peers."""

from __future__ import annotations

from rdzv.node.agent.facts import PeerTried
from rdzv.node.agent.model import DesiredState, Offer
from rdzv.node.agent.orders import Order, ReachPeer
from rdzv.node.agent.state import Agent, Step

AGAIN_S = 3.0  # before a failed attempt is repeated


def tried(agent: Agent, fact: PeerTried) -> Agent:
    """Record in `reached` whether this node could connect to a peer's offered store, for the next report."""
    reached = {**agent.failures.reached, fact.offer_id: fact.reached}
    return agent.with_failures(reached=reached, reaching=agent.failures.reaching - {fact.offer_id})


def check(agent: Agent, now: float) -> Step:
    """Order `ReachPeer` for each offered store that the daemon asks this node to test, again and again until it is
    reached. Forget the results for stores that the daemon no longer lists."""
    state, uid = agent.desired_state, agent.config.node_uid
    listed = state.peers if state is not None and uid in state.checkers else ()
    if not listed and not agent.failures.reached:
        return agent, []
    peers = {it.offer_id: it for it in listed if not it.offer_id.startswith(f"{uid}-")}
    reached = {offer_id: it for offer_id, it in agent.failures.reached.items() if offer_id in peers}
    due = [offer_id for offer_id in peers if not reached.get(offer_id) and offer_id not in agent.failures.reaching]
    orders: list[Order] = [_order(state, peers[it], AGAIN_S if it in reached else 0.0) for it in due if state]
    return agent.with_failures(reached=reached, reaching=agent.failures.reaching.union(due)), orders


def _order(state: DesiredState, offer: Offer, after_s: float) -> ReachPeer:
    paths = state.peer_paths.get(offer.offer_id)
    if paths is None:
        return ReachPeer(offer, after_s)
    return ReachPeer(offer, after_s, paths.of(state.peer_library), paths.key)
