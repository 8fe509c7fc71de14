"""The replies that the account of an ended job gives, in a daemon and in rdzvctl."""

from __future__ import annotations

import zlib

from rendezvousd.common.accounts import Account
from rendezvousd.v1 import rendezvous_pb2 as pb


def whole_pb(account: Account) -> pb.Account:
    """Return an account with its nodes and events."""
    return pb.Account.FromString(zlib.decompress(account.message))


def summary_pb(account: Account, summary: bytes) -> pb.Account:
    """Return an account for a list. `summary`: what the caller may see of its summary."""
    return pb.Account(ended_unix_ms=int(account.ended_unix_s * 1000), job=pb.JobView.FromString(summary))


def kept_lines_pb(lines: bytes, request: pb.GetLogsRequest) -> pb.GetLogsReply:
    """Return the part of the kept lines that a request asks for."""
    nodes = () if request.after else pb.GetLogsReply.FromString(lines).nodes
    wanted = (node for node in nodes if not request.HasField("rank") or node.workers[0].rank == request.rank)
    return pb.GetLogsReply(nodes=wanted, is_kept=True)
