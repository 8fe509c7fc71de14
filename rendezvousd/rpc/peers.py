"""The messages of a check of which nodes reach each other."""

from __future__ import annotations

from immutables import Map

from rendezvousd.core.errors import BadRequest
from rendezvousd.core.model import Job
from rendezvousd.core.rules import peers
from rendezvousd.v1 import rendezvous_pb2 as pb

REPLIES_BYTES = 64 << 10  # about 1,000 replies


def read_replies(state: pb.NodeReport) -> Map[str, bool]:
    """Return whether the node has reached each offer. Raises BadRequest."""
    if (size := state.peers.ByteSize()) > REPLIES_BYTES:
        raise BadRequest(f"peers has {size} bytes, more than {REPLIES_BYTES}")
    return Map(dict(state.peers.reached))


def add_check(message: pb.DesiredState, job: Job) -> None:
    """Add the job's check to a message, if it has one."""
    if (wanted := peers.wanted(job)) is not None:
        nodes, offers = wanted
        message.peer_check.node_uids.extend(nodes)
        for offer in offers:
            message.peer_check.offers.add(offer_id=offer.offer_id, address=offer.address, port=offer.port)
