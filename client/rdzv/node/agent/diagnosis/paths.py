"""What the checks of the workers' path mean, and when workers get another interface. Pure.

The checks only warn, because a launcher cannot know whether the script will use gloo or NCCL.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from rdzv.node.agent.state import Agent
from rendezvousd.common.paths import (
    DAEMON,
    GLOO,
    HOST_NETWORK,
    VARIABLES,
    Path,
    Paths,
    PathTrouble,
    Result,
    may_be_docker,
)

_PEER_IS_GONE = ("NODE_LOST", "NODE_LEFT", "NODE_REMOVED")


def to_check(own: Paths, peer: Paths) -> dict[Path, list[str]]:
    """Return which addresses of the neighbour `peer` this node must test: one `Path` for each, with the libraries
    (gloo, NCCL) that would listen there and that both nodes have."""
    found: dict[Path, list[str]] = {}
    for path in peer.paths:
        if path.library != DAEMON and (path.library == GLOO or own.of(path.library) is not None):
            found.setdefault(next((it for it in found if it.address == path.address), path), []).append(path.library)
    return found


def detours(paths: Paths, failed: Path) -> list[Path]:
    """Return a node's other network paths, which its workers could use in place of `failed`. Loopback is left out, and
    the path towards the daemon comes first."""
    others = {it.address: it for it in reversed(paths.paths) if it.address != failed.address and it.interface != "lo"}
    return list(others.values())


def is_replaceable(own: Paths) -> bool:
    """Return whether this node has a network interface that the user has not chosen, and another one to fall back to.

    The start of its workers then waits for the neighbours' checks.
    """
    return any(it.library != DAEMON and not it.is_chosen and detours(own, it) for it in own.paths)


def detoured(own: Paths, libraries: Collection[str], address: str) -> Paths:
    """Return this node's paths with `libraries` moved to `address`, after a neighbour could reach the node only there.
    A path that the user has chosen stays.

    Rule "Detour": If a neighbour does not reach an interface that the user has not chosen, but reaches another one,
    the workers get that one. Their start waits for the neighbours only if the node has such another interface.
    Why: A host's name often leads to a network that only some nodes share.
    Checked in tests/node/unit/launcher/test_paths.py.
    """
    new = next((it for it in own.paths if it.address == address), None)
    if new is None:
        return own
    paths = (
        replace(new, library=it.library, is_chosen=True)
        if it.library in libraries and not it.is_chosen and it.address != address
        else it
        for it in own.paths
    )
    return replace(own, paths=tuple(paths))


def variable(path: Path) -> tuple[str, str]:
    """Return the name and the value of the variable, such as GLOO_SOCKET_IFNAME, that makes workers use the interface
    of `path`. NCCL's value begins with "=", or it would match as a prefix."""
    return VARIABLES[path.library], path.interface if path.library == GLOO else f"={path.interface}"


def is_news(agent: Agent, round_uid: str) -> bool:
    """Return whether a failed network check of this round deserves an alert.

    It does not if this node has succeeded or leaves, or if the round broke because a node is gone, which answers no
    check.
    """
    group = agent.worker_group
    is_current = group is not None and group.round_uid == round_uid and not agent.succeeded
    return is_current and agent.leaving is None and agent.break_kind not in _PEER_IS_GONE


def mixed_families(own: Paths, peer: Paths) -> str:
    """Return an alert if gloo would listen at an IPv6 address on this node and at an IPv4 address on `peer`, which it
    cannot mix. Empty otherwise."""
    mine, other = own.of(GLOO), peer.of(GLOO)
    if mine is None or other is None or ":" not in mine.address or ":" in other.address:
        return ""
    return (
        f"gloo will listen at {_at(mine)} on node {own.node_name} and at {_at(other)} on node {peer.node_name}, but "
        f"cannot mix IPv6 and IPv4; set {VARIABLES[GLOO]} on all nodes to an interface with the same kind of address"
    )


def failure(own: Paths, peer: Paths, path: Path, libraries: Iterable[str], result: Result, works: Path | None) -> str:
    """Return the alert, with a remedy, for a failed connection to `path` of the neighbour `peer`.

    `works`: another path of that node which has passed the check. Empty: its workers will use `works`, so nothing is
    wrong.
    """
    open_ = [it for it in libraries if works is None or getattr(peer.of(it), "is_chosen", False)]
    if not open_:
        return ""
    names = " and ".join(VARIABLES[it] for it in open_)
    where = f"node {peer.node_name} at {_at(path)}, where {' and '.join(open_)} will listen"
    cure = "" if works is None else f"{_at(works)} works, so set {names}={works.interface} there"
    if result.trouble is PathTrouble.LARGE:
        cure = cure or "give all hosts the MTU of the smallest link between them, as in `ip link set NAME mtu 1500`"
        return f"the network loses large packets between node {own.node_name} and {where}; {cure}"
    why = result.error or ("no answer" if result.trouble is PathTrouble.NO_ANSWER else "another program answers")
    return f"node {own.node_name} cannot connect to {where}: {why}; {cure or _cure(own, path, names)}"


def _cure(own: Paths, path: Path, names: str) -> str:
    if path.interface == "lo" or path.interface.startswith(("docker", "br-", "virbr")):
        return f"other hosts cannot reach {path.interface}, so set {names} to an interface that they reach"
    if may_be_docker(path.address) and any(it.address == path.address for it in own.paths):
        return f"both have this address, as behind Docker's bridge; {HOST_NETWORK}"
    docker = f"; behind Docker's bridge, {HOST_NETWORK}" if may_be_docker(path.address) else ""
    return (
        f"workers listen on any free port, here {path.port}, so let the firewall admit all TCP ports between the "
        f"nodes, or set {names} to another interface{docker}"
    )


def replaced(old: Path, new: Path) -> str:
    return (
        f"workers get {'='.join(variable(new))}; another node does not reach {_at(old)}, which {old.library} would use"
    )


def replaced_late(name: str, old: Path, new: Path) -> str:
    return (
        f"another node does not reach node {name} at {_at(old)}, where {old.library} listens; its next workers get "
        f"{'='.join(variable(new))}, so run `rdzvctl restart` if the job does not train"
    )


def _at(path: Path) -> str:
    return f"{path.address} ({path.interface})"
