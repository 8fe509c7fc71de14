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
# In the order of the trials: the variables, whether they matter only between the GPUs of one node, and their cost.
_OF_NCCL = (
    ({"NCCL_P2P_DISABLE": "1"}, True, _NO_P2P),
    ({"NCCL_IB_DISABLE": "1"}, False, _NO_IB),
    ({"NCCL_NVLS_ENABLE": "0"}, True, _NO_NVLS),
    ({"NCCL_CUMEM_HOST_ENABLE": "0"}, True, _NO_CUMEM),
    ({"NCCL_SHM_DISABLE": "1"}, True, _NO_SHM),
    ({"NCCL_P2P_DISABLE": "1", "NCCL_IB_DISABLE": "1"}, True, f"{_NO_P2P}; {_NO_IB}"),
)
VARIABLES = frozenset((*INTERFACE_VARIABLES.values(), *(name for names, _, _ in _OF_NCCL for name in names)))


@dataclass(frozen=True, kw_only=True)
class Node:
    name: str
    workers: int
    interfaces: Sequence[str]  # the one with its address first
    variables: Mapping[str, str]  # those of VARIABLES that its workers have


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


def to_try(backend: str, nodes: Sequence[Node]) -> list[Cure]:
    """Return the settings that could help, and that the nodes do not have yet."""
    has_local_peers = any(node.workers > 1 for node in nodes)
    of_nccl = [
        Cure({node.name: variables for node in nodes}, cost)
        for variables, is_local, cost in _OF_NCCL
        if backend == "nccl" and (has_local_peers or not is_local)
    ]
    common, rare = of_nccl[:2], of_nccl[2:]
    found: dict[str, Cure] = {}  # by what each one changes
    for cure in (*common, *_interfaces(INTERFACE_VARIABLES[backend], nodes), *rare):
        changes = [sorted(cure.by_node[node.name].items() - node.variables.items()) for node in nodes]
        if any(changes):
            found.setdefault(repr(changes), cure)
    return list(found.values())


def _interfaces(variable: str, nodes: Sequence[Node]) -> list[Cure]:
    """Return the interface with each node's address, and then those that all nodes have."""
    if len(nodes) == 1:
        return [Cure({nodes[0].name: {variable: "lo"}}, "it costs nothing, but serves only a job of one node")]
    if not all(node.interfaces for node in nodes):
        return []
    own = {node.name: {variable: node.interfaces[0]} for node in nodes}
    shared = [name for name in nodes[0].interfaces[1:] if all(name in node.interfaces for node in nodes)]
    others = [{node.name: {variable: name} for node in nodes} for name in shared[:OTHER_INTERFACES_MAX]]
    return [Cure(by_node, _INTERFACE) for by_node in (own, *others)]
