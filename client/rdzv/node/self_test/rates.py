"""Which nodes a self-test measures together, and which of them are slow. Pure.

Nodes of one kind have the same devices and the same number of workers. A node is compared only with its kind.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from itertools import pairwise
from statistics import median_high

from rendezvousd.common.text import listed, size_text

SLOW_SHARE = 0.5  # of the usual rate of a node's kind

Group = tuple[str, ...]  # the nodes of one measurement
Kinds = Mapping[str, str]  # by the names of the nodes


def ring_rounds(kinds: Kinds) -> list[list[Group]]:
    """Return at most three rounds of pairs, in which each node meets both of its neighbours in a ring."""
    ring = sorted(kinds, key=kinds.__getitem__)
    pairs: list[Group] = list(pairwise(ring))
    rounds = [pairs[0::2], pairs[1::2]]
    if len(ring) > 2 and len(ring) % 2:
        rounds.append([(ring[-1], ring[0])])
    elif len(ring) > 2:
        rounds[1].append((ring[-1], ring[0]))
    return list(filter(None, rounds))


def second_chances(best: Mapping[str, float], kinds: Kinds) -> list[Group]:
    """Pair each slow node with a fast one of its kind, because both of its neighbours may have been the slow ones."""
    pairs: list[Group] = []
    slow = slow_nodes(best, kinds)
    for names in _by_kind(best, kinds):
        fast = sorted((name for name in names if name not in slow), key=best.__getitem__, reverse=True)
        pairs += zip((name for name in names if name in slow), fast, strict=False)
    return pairs


def best_rates(measured: Sequence[tuple[Group, float]]) -> dict[str, float]:
    """Return the highest rate of each node. A pair is as slow as its slower node."""
    best: dict[str, float] = {}
    for group, rate in measured:
        for name in group:
            best[name] = max(rate, best.get(name, 0.0))
    return best


def slow_nodes(best: Mapping[str, float], kinds: Kinds) -> dict[str, float]:
    """Return the nodes that are far slower than their kind, each with the usual rate of that kind."""
    slow = {}
    for names in _by_kind(best, kinds):
        usual = median_high(best[name] for name in names)
        slow.update({name: usual for name in names if best[name] < SLOW_SHARE * usual})
    return slow


def summary(best: Mapping[str, float], kinds: Kinds) -> str:
    """Return the range of the rates, and the slow nodes."""
    slow = slow_nodes(best, kinds)
    named = [f"{name} reaches {_text(best[name])}, and nodes like it {_text(usual)}" for name, usual in slow.items()]
    return listed(named, separator="; ") or _span(best.values())


def nominal(of_nodes: Collection[float]) -> str:
    """Return the end of a summary, for nodes whose ports add up to these rates. Empty: a node has no port."""
    return f"; all active RDMA ports of a node have a nominal {_span(of_nodes)}" if all(of_nodes) else ""


def _span(rates: Collection[float]) -> str:
    lowest, highest = _text(min(rates)), _text(max(rates))
    return lowest if lowest == highest else f"{lowest} to {highest}"


def _by_kind(best: Mapping[str, float], kinds: Kinds) -> list[list[str]]:
    names = defaultdict(list)
    for name in best:
        names[kinds[name]].append(name)
    return list(names.values())


def _text(bytes_a_second: float) -> str:
    return f"{size_text(bytes_a_second)}/s"
