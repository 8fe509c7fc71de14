"""The settings that a self-test tries if its first all-reduce hangs or fails. Pure.

The names and their effects are those of NCCL's user guide, "Environment Variables".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from rendezvousd.common.text import listed

OTHER_INTERFACES_MAX = 2
INTERFACE_VARIABLES = {"nccl": "NCCL_SOCKET_IFNAME", "gloo": "GLOO_SOCKET_IFNAME"}
_NO_P2P = "the GPUs of a node then exchange data through host memory, which is much slower than NVLink"
_NO_IB = "nodes then exchange data through sockets, which is much slower than InfiniBand or RoCE"
_NO_NVLS = "NVSwitch then does not add up the numbers, so large all-reduces are a little slower"
_NO_CUMEM = "NCCL then shares host memory through /dev/shm, which needs room there"
_NO_SHM = "GPUs of a node without a direct link then exchange data through the network, which is much slower"
_INTERFACE = "it costs speed only if that interface is slower than another one"
_ONE_RAIL = "each ring then keeps to the same card on all nodes, which a network with separate rails needs"
_NO_GDR = "RDMA then goes through host memory, which is slower than GPUDirect; ACS or an IOMMU may block that"
_GID = "it costs nothing; that entry is usually RoCE v2 over IPv4"
_FAST_PORTS = "NCCL then leaves out the ports of another kind or rate"
_ROCE = "Ethernet"  # the link layer of a port
# NCCL_IB_DISABLE would not do, because the network plug-in of NVIDIA's images ignores it.
_SOCKETS = ({"NCCL_NET": "Socket"}, _NO_IB)
_P2P = ({"NCCL_P2P_DISABLE": "1"}, _NO_P2P)
_WITH_RDMA = (({"NCCL_CROSS_NIC": "0"}, _ONE_RAIL), ({"NCCL_NET_GDR_LEVEL": "0"}, _NO_GDR))
_WITH_ROCE = ({"NCCL_IB_GID_INDEX": "3"}, _GID)
_RARE = (  # between the GPUs of one node
    ({"NCCL_NVLS_ENABLE": "0"}, _NO_NVLS),
    ({"NCCL_CUMEM_HOST_ENABLE": "0"}, _NO_CUMEM),
    ({"NCCL_SHM_DISABLE": "1"}, _NO_SHM),
)
_HCA = "NCCL_IB_HCA"
_SETTINGS = (_SOCKETS, _P2P, *_WITH_RDMA, _WITH_ROCE, *_RARE)
VARIABLES = frozenset((*INTERFACE_VARIABLES.values(), _HCA, *(name for names, _ in _SETTINGS for name in names)))


@dataclass(frozen=True, kw_only=True)
class TestedNode:
    name: str
    workers: int
    interfaces: Sequence[str]  # the one with its address first
    variables: Mapping[str, str]  # those of VARIABLES that its workers have
    rdma_ports: Mapping[str, tuple[str, float]]  # the link layer and the rate of each active one


@dataclass(frozen=True)
class Cure:
    by_node: Mapping[str, Mapping[str, str]]
    cost: str

    def __str__(self) -> str:
        nodes: dict[str, list[str]] = {}
        for node, variables in self.by_node.items():
            nodes.setdefault(" ".join(f"{name}={value}" for name, value in variables.items()), []).append(node)
        if len(nodes) == 1:
            return next(iter(nodes))
        return "; ".join(f"{setting} on {listed(names)}" for setting, names in nodes.items())


def to_try(backend: str, nodes: Sequence[TestedNode]) -> list[Cure]:
    """Return the settings that could help, and that the nodes do not have yet."""
    found: dict[str, Cure] = {}  # by what each one changes
    for cure in _of_nccl(nodes) if backend == "nccl" else _interfaces(backend, nodes):
        changes = [sorted(cure.by_node[node.name].items() - node.variables.items()) for node in nodes]
        if any(changes):
            found.setdefault(repr(changes), cure)
    return list(found.values())


def _of_nccl(nodes: Sequence[TestedNode]) -> list[Cure]:
    """Return the cures in the order of their trials. Nodes with RDMA give it up last, because that costs most."""

    def everywhere(*settings: tuple[Mapping[str, str], str]) -> list[Cure]:
        return [Cure({node.name: variables for node in nodes}, cost) for variables, cost in settings]

    has_local_peers = any(node.workers > 1 for node in nodes)
    p2p = everywhere(_P2P) if has_local_peers else []
    rare = everywhere(*_RARE) if has_local_peers else []
    both = everywhere((_P2P[0] | _SOCKETS[0], f"{_NO_P2P}; {_NO_IB}")) if has_local_peers else []
    interfaces = _interfaces("nccl", nodes)
    if len(nodes) == 1 or not all(node.rdma_ports for node in nodes):
        return [*p2p, *everywhere(_SOCKETS), *interfaces, *rare, *both]
    has_roce = any(layer == _ROCE for node in nodes for layer, _ in node.rdma_ports.values())
    with_rdma = [*_fastest_ports(nodes), *everywhere(*_WITH_RDMA), *(everywhere(_WITH_ROCE) if has_roce else ())]
    return [*with_rdma, *interfaces, *p2p, *rare, *everywhere(_SOCKETS), *both]


def _fastest_ports(nodes: Sequence[TestedNode]) -> list[Cure]:
    """Return the cure that keeps only the fastest kind of port, if a node also has others, such as those of storage."""
    by_node = {}
    for node in nodes:
        best = max(node.rdma_ports.values(), key=lambda kind: (kind[1], kind[0] != _ROCE))
        by_node[node.name] = {_HCA: "=" + ",".join(name for name, kind in node.rdma_ports.items() if kind == best)}
    has_others = any(len(set(node.rdma_ports.values())) > 1 for node in nodes)
    return [Cure(by_node, _FAST_PORTS)] if has_others else []


def _interfaces(backend: str, nodes: Sequence[TestedNode]) -> list[Cure]:
    """Return the interface with each node's address, and then those that all nodes have."""

    def setting(name: str) -> dict[str, str]:
        # NCCL takes a name without = for a prefix, so eth1 would also mean eth10.
        return {INTERFACE_VARIABLES[backend]: f"={name}" if backend == "nccl" else name}

    if len(nodes) == 1:
        return [Cure({nodes[0].name: setting("lo")}, "it costs nothing, but serves only a job of one node")]
    if not all(node.interfaces for node in nodes):
        return []
    own = {node.name: setting(node.interfaces[0]) for node in nodes}
    shared = [name for name in nodes[0].interfaces[1:] if all(name in node.interfaces for node in nodes)]
    others = [{node.name: setting(name) for node in nodes} for name in shared[:OTHER_INTERFACES_MAX]]
    return [Cure(by_node, _INTERFACE) for by_node in (own, *others)]
