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
    """Return one path for each address of a neighbour, with the libraries that both nodes have and it serves."""
    found: dict[Path, list[str]] = {}
    for path in peer.paths:
        if path.library != DAEMON and (path.library == GLOO or own.of(path.library) is not None):
            found.setdefault(next((it for it in found if it.address == path.address), path), []).append(path.library)
    return found


def detours(paths: Paths, failed: Path) -> list[Path]:
    """Return the paths of a node that could replace this one, that towards the daemon first."""
    others = {it.address: it for it in reversed(paths.paths) if it.address != failed.address and it.interface != "lo"}
    return list(others.values())


def is_replaceable(own: Paths) -> bool:
    """Return whether a check may still give the workers another interface, so that their start must wait for it."""
    return any(it.library != DAEMON and not it.is_chosen and detours(own, it) for it in own.paths)


def detoured(own: Paths, libraries: Collection[str], address: str) -> Paths:
    """Return the paths after a neighbour has reached this address for these libraries.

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
    """Return the variable that gives workers this path. NCCL would read a bare name as a prefix."""
    return VARIABLES[path.library], path.interface if path.library == GLOO else f"={path.interface}"


def is_news(agent: Agent, round_uid: str) -> bool:
    """Return whether a failed check of this round still means something. A node that has died answers none."""
    group = agent.worker_group
    is_current = group is not None and group.round_uid == round_uid and not agent.succeeded
    return is_current and agent.leaving is None and agent.break_kind not in _PEER_IS_GONE


def mixed_families(own: Paths, peer: Paths) -> str:
    """Return the alert if gloo would refuse to connect these nodes. Empty: it would not."""
    mine, other = own.of(GLOO), peer.of(GLOO)
    if mine is None or other is None or ":" not in mine.address or ":" in other.address:
        return ""
    return (
        f"gloo will listen at {_at(mine)} on node {own.node_name} and at {_at(other)} on node {peer.node_name}, but "
        f"cannot mix IPv6 and IPv4; set {VARIABLES[GLOO]} on all nodes to an interface with the same kind of address"
    )


def failure(own: Paths, peer: Paths, path: Path, libraries: Iterable[str], result: Result, works: Path | None) -> str:
    """Return the alert for a failed check. `works`: another path of the peer that has passed it. Empty: the peer gives
    that one to its workers."""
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
