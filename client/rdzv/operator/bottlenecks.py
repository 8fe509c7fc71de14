"""Say where the time of a job goes, from the profiles of its ranks. Pure.

On a GPU the host may wait at any line. So there are only two verdicts: ranks wait for data, or they differ.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from statistics import mean, median_low

from msgspec import Struct

from rendezvousd.common.text import first_few, ranges
from rendezvousd.common.vitals import SATURATED

NOTABLE = 0.25  # of the time: a wait for data, or the difference from the other ranks
SHOWN = 0.05  # smaller shares are noise
SAMPLES_MIN = 15
LINES_MAX = 5  # of each kind
DATA, PEERS = "waiting for data", "in collectives or the backward pass"
NOTHING = "found nothing: no rank waits long for data, and no rank differs from the others"


class RankTime(Struct, frozen=True, kw_only=True):
    """Where one rank has spent its time. All shares are between 0 and 1."""

    rank: int
    node: str
    samples: int
    data: float = 0.0  # it waits for a batch
    data_place: str = ""
    peers: float = 0.0  # in collectives or the backward pass
    places: dict[str, float] = {}  # the most frequent other lines
    loader_function: str = ""
    loader_busy: float = 0.0


def findings(ranks: Sequence[RankTime]) -> list[str]:
    """Return the verdicts. Empty: there is none."""
    ranks = [it for it in ranks if it.samples >= SAMPLES_MIN]
    starved = [it for it in ranks if it.data >= NOTABLE]
    if starved and max(it.data for it in ranks) - min(it.data for it in ranks) < NOTABLE:  # none stands out
        starved = ranks if mean(it.data for it in ranks) >= NOTABLE else []
    hidden = [it for it in ranks if 0 < len(starved) < len(ranks) and it.data < NOTABLE and it.loader_busy >= SATURATED]
    if len(starved) + len(hidden) == len(ranks) > 1:
        worst = max(starved, key=lambda it: it.data)
        share = _percent(worst.data) if hidden else _span(it.data for it in ranks)
        return [f"all ranks wait for data, {'up to ' if hidden else ''}{share} of the time{_of_loaders(worst, 2)}"]
    groups = defaultdict(list)
    for it in starved:
        groups[it.data_place, it.loader_function].append(it)
    lines = []
    for group in groups.values():
        share = _span(it.data for it in group)
        lines.append(f"{_who(group, 'wait')} for data {share} of the time{_of_loaders(group[0], len(group))}")
    fed = [it for it in ranks if it.data < NOTABLE]
    return first_few([*lines, *_differences(fed)], "findings", LINES_MAX)


def _of_loaders(example: RankTime, count: int) -> str:
    loader = "its loader is" if count == 1 else "their loaders are"
    function = f"; {loader} in `{example.loader_function}`" if example.loader_function else ""
    return f", at {example.data_place}{function}"


def _differences(ranks: Sequence[RankTime]) -> list[str]:
    """Return a line for each place at which some ranks spend much more time than the median."""
    candidates = Counter(place for it in ranks for place, share in it.places.items() if share >= NOTABLE)
    lines = []
    for place, _ in candidates.most_common(4 * LINES_MAX):
        usual = median_low(_at_most(it, place) for it in ranks)
        if odd := [it for it in ranks if it.places.get(place, 0.0) - usual >= NOTABLE]:
            others = median_low(it.places.get(place, 0.0) for it in ranks)
            share = _span(it.places[place] for it in odd)
            lines.append(f"{_who(odd, 'spend')} {share} of the time at {place}, and the others {_percent(others)}")
    return lines


def _at_most(rank: RankTime, place: str) -> float:
    """A place that is not listed is rarer than the listed ones, and fits into the rest of the time."""
    rest = max(0.0, 1 - rank.data - rank.peers - sum(rank.places.values()))
    return rank.places.get(place, min([rest, *rank.places.values()]))


def overview(ranks: Sequence[RankTime]) -> list[str]:
    """Return a line with the greatest shares for each group of ranks that are alike, the smallest group first."""
    groups: list[list[RankTime]] = []
    rest = 0
    for rank in ranks:
        if group := next((group for group in groups if _are_alike(group[0], rank)), None):
            group.append(rank)
        elif len(groups) < LINES_MAX:
            groups.append([rank])
        else:
            rest += 1
    lines = [f"{_who(group)}: {_greatest(group)}" for group in sorted(groups, key=len)]
    return [*lines, f"{rest} more ranks differ from these"] if rest else lines


def _shares(rank: RankTime) -> dict[str, float]:
    return {DATA: rank.data, PEERS: rank.peers, **{f"at {place}": share for place, share in rank.places.items()}}


def _are_alike(one: RankTime, other: RankTime) -> bool:
    first, second = _shares(one), _shares(other)
    return all(abs(first.get(name, 0.0) - second.get(name, 0.0)) < NOTABLE for name in first.keys() | second.keys())


def _greatest(group: Sequence[RankTime]) -> str:
    shares = list(map(_shares, group))
    means = {name: mean(it.get(name, 0.0) for it in shares) for name in shares[0]}
    names = sorted((name for name in means if means[name] >= SHOWN), key=lambda name: -means[name])
    return ", ".join(f"{_percent(means[name])} {name}" for name in names[:3]) or f"no line has {_percent(SHOWN)}"


def _who(group: Sequence[RankTime], verb: str = "") -> str:
    if len(group) == 1:
        return f"rank {group[0].rank} on {group[0].node}" + (f" {verb}s" if verb else "")
    return f"ranks {ranges(sorted(it.rank for it in group))} {verb}".rstrip()


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %"


def _span(shares: Iterable[float]) -> str:
    ordered = sorted(shares)
    is_narrow = ordered[-1] - ordered[0] < 2 * SHOWN
    return _percent(mean(ordered)) if is_narrow else f"{100 * ordered[0]:.0f} to {_percent(ordered[-1])}"
