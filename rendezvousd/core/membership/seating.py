"""Choose the nodes of the next round, if more are ready than it has seats (Members first, Degraded, Roles)."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

from immutables import Map

from rendezvousd.common.model import Grow
from rendezvousd.core.job import Job
from rendezvousd.core.membership import lineup, segments, shape
from rendezvousd.core.membership.command import continues, is_same, or_entry
from rendezvousd.core.membership.node import Node, NodeUid, OfferState
from rendezvousd.core.membership.ranks import choose, in_places, order
from rendezvousd.core.membership.state import Seat


class Suspect(NamedTuple):
    """What the policy for failures holds against a node. Of two nodes, that with the greater values becomes a spare."""

    severity: float = 0.0  # 0: nothing; infinite: any other node is better
    repeats: int = 0  # faults of its host after the first one


Suspects: TypeAlias = Mapping[NodeUid, Suspect]
_SOUND = Suspect()


def choose_members(job: Job, size: int, suspects: Suspects) -> tuple[list[Node], list[Node]]:
    """Return the nodes that train in the next round, at most `size` and by group rank, and its services."""
    able = [node for node in job.nodes.values() if node.offer_state is OfferState.READY and node.usable]
    trainers = [node for node in able if not node.spec.is_service]
    return _trainers(job, trainers, size, suspects), _services(job, able, suspects)


def _trainers(job: Job, able: list[Node], size: int, suspects: Suspects) -> list[Node]:
    """Choose up to `size` of the ready nodes `able` to train in the next round, and return them by group rank.

    Rule "Roles": If the roles of a first round run different commands, each later round has all of these roles, and no
    spare takes a place of another role. A round with the same roles as the last one has each of them at the same ranks.
    Why: A learner sends its weights from a fixed rank, and no actor can do its work.
    Checked in tests/daemon/unit/core/membership/test_roles.py.

    For example, a first round has a learner at group rank 0 and two actors. If the learner is lost, a spare actor does
    not replace it.
    """
    last = job.round
    seats = () if last is None else last.seats
    if job.lineup.roles:
        preferred = sorted(able, key=lambda node: (not node.member, node.arrival))
        roles = lineup.layout(job.lineup, [node.spec.role for node in preferred], size)
        chosen = []
        for role, count in Counter(roles).items():
            chosen += _chosen(job, seats, [node for node in able if node.spec.role == role], count, suspects)
    else:
        able, size = _without_late(job, able, size)
        if job.spec.segment_size:
            able = without_degraded(job, able, size, suspects)
            return segments.arrange(last, *_by_membership(able), job.spec.segment_size, size)
        roles = [seat.role for seat in seats]
        chosen = _chosen(job, seats, able, size, suspects)
    ordered = order(last, *_by_membership(chosen))
    has_places = len(set(roles)) > 1 and Counter(roles) == Counter(node.spec.role for node in ordered)
    return in_places(roles, seats, ordered, keeps_first=True) if has_places else ordered


def _services(job: Job, able: list[Node], suspects: Suspects) -> list[Node]:
    """Return the services of the next round, by name and index. A survivor keeps its index."""
    seats = () if job.round is None else job.round.services
    nodes = []
    for need in job.lineup.needs:
        offered = [node for node in able if node.spec.part == lineup.Part(True, need.service)]
        nodes += order(None, (), _chosen(job, seats, offered, need.count, suspects))
    return in_places([node.spec.role for node in nodes], seats, nodes, keeps_first=False)


def _chosen(job: Job, last: tuple[Seat, ...], able: list[Node], size: int, suspects: Suspects) -> list[Node]:
    """Choose `size` of the nodes `able`: leave out degraded ones that are not needed, take the surviving members, and
    fill up with newcomers. If the survivors are too many, those with the highest ranks become spares. `last`: the seats
    of the last round."""
    survivors, candidates = _by_membership(without_degraded(job, able, size, suspects))
    if (round_ := job.round) is not None and len(survivors) > size:
        survivors = sorted(survivors, key=lambda node: round_.index[node.uid])[:size]
    return [*survivors, *choose(last, survivors, candidates, size - len(survivors))]


def _by_membership(nodes: list[Node]) -> tuple[list[Node], list[Node]]:
    """Split `nodes` into those that still have a seat of the last round, and the newcomers."""
    return [node for node in nodes if node.member], [node for node in nodes if not node.member]


def _without_late(job: Job, able: list[Node], size: int) -> tuple[list[Node], int]:
    """Leave out the nodes of `able` that are still replacing workers, if the others can form a round without them.
    Return the remaining nodes, and the size of the round, which may be less than `size`.

    Rule "Late seats": A node that can start its missing workers without a round gets no seat, if a member with all its
    workers has the state, and the others can form a round. It returns without a growth delay when they are ready.
    Why: The others would wait for the whole set-up of a new worker.
    Checked in tests/daemon/unit/core/failures/test_late_seats.py.

    For example, with in-process recovery, a worker of c dies. Nodes a and b train on, and c returns when its new worker
    is ready.
    """
    others = [n for n in able if not n.gets_ready] if job.counts.holders else able
    if len(others) == len(able) or not any(n.member and n.keeps_state for n in others):
        return able, size
    count = shape.count(others, job.spec.segment_size).able if job.spec.segment_size else len(others)
    smaller = shape.fit(job, min(count, size))
    least = size if job.spec.grow is Grow.NEVER else job.spec.min_nodes  # it could not return
    return (others, smaller) if smaller >= least else (able, size)


def without_degraded(job: Job, able: list[Node], size: int, suspects: Suspects, doubted: str = "") -> list[Node]:
    """Remove degraded, suspected and unlike nodes from `able`, the worst first, as long as `size` seats can still be
    filled. Among equals, newcomers go first, then high ranks. A member whose workers hold the state of the training
    stays. `doubted`: the uid of a member that yields to a sound spare, and to no other.

    Rule "Degraded": A node with a weaker finding, such as a port that is down, gets a seat unless a sound spare can
    take it.
    Why: Only a proven fault may stop a job.
    Checked in tests/daemon/unit/core/failures/test_health.py.

    For example, a, b and a spare c are ready for two seats, and a port of b is down. The result is a and c. Without c,
    it is a and b.
    """
    if len(able) <= size:
        return able
    ranks = job.round.index if job.round is not None else Map()
    flaws = _flaws(job, able, suspects, doubted)
    degraded = [node for node in able if any(flaws[node.uid])]
    if not degraded:
        return able
    degraded.sort(key=lambda node: (flaws[node.uid], not node.member, ranks.get(node.uid, 0), node.arrival))
    degraded.reverse()
    unit = 1 if able[0].spec.is_service else job.spec.segment_size or 1
    domains = Counter(it.domain for it in able)
    seats, out = sum(count - count % unit for count in domains.values()), set()
    for node in degraded:
        fewer = seats if domains[node.domain] % unit else seats - unit
        if fewer >= size:
            seats = fewer
            domains[node.domain] -= 1
            out.add(node.uid)
    return [it for it in able if it.uid not in out]


def _flaws(
    job: Job, able: list[Node], suspects: Suspects, doubted: str
) -> dict[str, tuple[bool, bool, float, bool, int]]:
    """Return by node uid a sort key of what speaks against a seat, the worst flaw first: another command, another
    number of workers or role, the severity of its faults, another description, and for a spare its repeated faults.

    Rule "Like spares": A spare with the workers, the role and the description of the members gets a seat before others.
    Why: A script may need its number of ranks.
    Checked in tests/daemon/sim/test_bad_hosts.py.
    """
    severities = {node.uid: _severity(node, suspects, doubted) for node in able}
    staying = {node.uid for node in able if node.member and not severities[node.uid]}
    seats = () if job.round is None else job.round.services if able[0].spec.is_service else job.round.seats
    free = [seat for seat in seats if seat.uid not in staying] or seats
    sizes = {(seat.slots, seat.role) for seat in free}
    descriptions = {node.description for node in able if node.member and node.description}
    flaws: dict[str, tuple[bool, bool, float, bool, int]] = {}
    for node in able:
        has_other_size = bool(sizes) and not node.member and (node.spec.slots, node.spec.role) not in sizes
        differs = bool(descriptions and node.description) and node.description not in descriptions
        repeats = 0 if node.member else suspects.get(node.uid, _SOUND).repeats
        flaws[node.uid] = (is_stranger(job, node), has_other_size, severities[node.uid], differs, repeats)
    return flaws


def _severity(node: Node, suspects: Suspects, doubted: str) -> float:
    """Return how much speaks against a seat for this node, as in `Suspect.severity`. 0: nothing."""
    if node.member and node.keeps_state:
        return 0.0
    if node.uid == doubted:
        return math.ulp(0.0)
    if node.health is not None and node.health.is_degraded:
        return math.inf
    return suspects.get(node.uid, _SOUND).severity


def is_stranger(job: Job, node: Node) -> bool:
    """Return whether a node without a seat has a command that no member has. Between two rounds, the commands of lost
    members count too. Unknown commands do not differ.

    Rule "Strangers last": A spare whose command no member has is told so, and gets a seat only if no other spare can.
    Why: It is mostly a new job or an evaluation that has inherited the job's options.
    Checked in tests/daemon/unit/core/identity/test_command.py.
    """
    if node.member or job.round is None or not node.entry:
        return False
    if job.running is None and continues(or_entry(node.command, node.entry), job.commands):
        return False
    trainers = (other for other in job.nodes.values() if other.member and not other.spec.is_service)
    return not any(_runs_the_same(node, other) for other in trainers)


def _runs_the_same(node: Node, other: Node) -> bool:
    if other.entry in ("", node.entry):
        return True
    return node.command is not None and other.command is not None and is_same(node.command, other.command)
