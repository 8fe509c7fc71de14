"""How many nodes a round can have, if the model needs a certain shape (Node multiple, Segments).

Sizes count only the nodes that train. A round also needs the parts of the job's lineup (Service, Roles).
"""

from __future__ import annotations

import shlex
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Iterable

from immutables import Map

from rendezvousd.common.explanations import About
from rendezvousd.common.text import listed
from rendezvousd.core.job import Job
from rendezvousd.core.membership.lineup import Part, within_places
from rendezvousd.core.membership.node import Node, NodeUid, OfferState
from rendezvousd.core.membership.state import Domains, NodeCounts

_ABLE = (OfferState.READY, OfferState.RUNNING)


def seatable(job: Job) -> int:
    """Return the size of the largest round that the ready nodes can form, with the members of a running round. With
    segments it is an upper limit while a member is not ready; no round is sealed then.

    Rule "Node multiple": The number of nodes of a round is a multiple of `--node-multiple`. The last survivors and the
    last newcomers are spares.
    Why: Pipeline and expert parallelism divide the world into equal groups.
    Checked in tests/daemon/unit/core/membership/test_shape.py.

    For example, 7 ready nodes with `--node-multiple=2` give 6.
    """
    able = _in_places(job, _able(job, job.counts), lambda part: _able(job, job.counts_of(part)))
    if job.spec.segment_size and job.domains.able < able:
        able = job.domains.able
    return fit(job, able)


def _able(job: Job, counts: NodeCounts) -> int:
    return counts.newcomers_ready + (counts.members_ready if job.running is None else counts.members)


def _in_places(job: Job, nodes: int, count: Callable[[Part], int]) -> int:
    """Return how many of `nodes` can have a seat, if no role may take a group rank of another role. `count` returns how
    many of them have a given role."""
    places = job.lineup.places
    filled = within_places(places, {role: count(Part(False, role)) for role in set(places)}) if places else None
    return nodes if filled is None else filled


def least(job: Job) -> int:
    """Return the smallest number of nodes that a round may have: `min_nodes`, or more if each needed role must have a
    node."""
    roles = len(job.lineup.roles)
    return max(job.spec.min_nodes, roles + -roles % job.spec.unit)


def has_ready_parts(job: Job) -> bool:
    """Return whether enough nodes of each service and each needed role are ready."""
    return all(_able(job, job.counts_of(part)) >= count for part, count in job.lineup.minimums.items())


def lacking(job: Job, out: Collection[NodeUid] = ()) -> list[Part]:
    """Return the services and roles of which too few nodes are usable, without those in `out`."""
    return [part for part, count in job.lineup.minimums.items() if _usable_of(job, part, out) < count]


def _usable_of(job: Job, part: Part, out: Collection[NodeUid] = ()) -> int:
    nodes = (job.nodes[uid] for uid in out if uid in job.nodes)
    return job.counts_of(part).usable - sum(node.usable and node.spec.part == part for node in nodes)


def is_short(job: Job) -> bool:
    """Return whether no round can form, even when all usable nodes are ready."""
    has_room = not job.lineup.roles or fit(job, job.spec.wanted_nodes) >= least(job)
    return usable(job) < least(job) or bool(lacking(job)) or not has_room


def fit(job: Job, nodes: int) -> int:
    """Return the largest number of nodes up to `nodes` that a round of this job may have. 0: there is none."""
    if not (counts := job.round_sizes):
        return nodes - nodes % job.spec.unit
    return counts[at - 1] if (at := bisect_right(counts, nodes)) else 0


def usable(job: Job) -> int:
    """Return how many nodes can get a seat in the next round, when all are ready. Rests of segments do not count."""
    nodes = job.domains.usable if job.spec.segment_size else job.counts.usable
    nodes = _in_places(job, nodes, lambda part: _usable_of(job, part))
    return fit(job, nodes) if job.round_sizes else nodes


def usable_without(job: Job, out: Collection[NodeUid]) -> int:
    """Return how many nodes a round could have without the nodes `out`. 0: it would lack a service or a role."""
    if lacking(job, out):
        return 0
    domains, nodes = job.domains, [job.nodes[uid] for uid in out if uid in job.nodes]
    if not job.spec.segment_size:
        left = job.counts.usable - sum(node.usable and not node.spec.is_service for node in nodes)
        return fit(job, _in_places(job, left, lambda part: _usable_of(job, part, out)))
    for node in nodes:
        domains = moved(domains, job.spec.segment_size, node, None)
    return fit(job, domains.usable)


def moved(domains: Domains, size: int, before: Node | None, after: Node | None) -> Domains:
    """Update the counts of usable and ready nodes in each domain, after one node has changed from `before` to `after`.
    None stands for a node that is not in the job. `size`: the nodes of a segment."""
    if before is None:  # as below, in fewer steps
        if after is None or not after.usable or after.spec.is_service:
            return domains
        return _added(domains, size, after.domain, 1, after.member or after.offer_state in _ABLE)
    if (
        after is not None
        and after.member
        and (before.member or (before.offer_state in _ABLE and before.usable))
        and before.overdue is after.overdue
        and before.cooling_until_at is after.cooling_until_at
        and (before.health is after.health or before.domain == after.domain)
    ):
        return domains  # a member counts as it did, whatever it reports
    old, new = _part(before), _part(after)
    if old == new:
        return domains
    if old is not None and new is not None and old[0] == new[0]:
        return _added(domains, size, new[0], 0, new[1] - old[1])
    if old is not None:
        domains = _added(domains, size, old[0], -1, -old[1])
    return domains if new is None else _added(domains, size, new[0], 1, new[1])


def _added(domains: Domains, size: int, name: str, more_usable: int, more_able: int) -> Domains:
    usable_, able = domains.nodes.get(name, (0, 0))
    usable_now, able_now = usable_ + more_usable, able + more_able
    return Domains(
        domains.nodes.set(name, (usable_now, able_now)) if usable_now else domains.nodes.delete(name),
        domains.usable + (usable_now // size - usable_ // size) * size,
        domains.able + (able_now // size - able // size) * size,
    )


def count(nodes: Iterable[Node], size: int) -> Domains:
    """Count the usable and the ready nodes of each domain from scratch. `size`: the nodes of a segment."""
    parts = Counter(map(_part, nodes))
    names = {part[0] for part in parts if part is not None}
    found = {name: (parts[name, False] + parts[name, True], parts[name, True]) for name in names}
    usable_, able = (sum(pair[at] - pair[at] % size for pair in found.values()) for at in (0, 1))
    return Domains(Map(found), usable_, able)


def _part(node: Node | None) -> tuple[str, bool] | None:
    """Return the domain of a usable node, and whether it is a member, is ready or runs. None: it does not count."""
    if node is None or not node.usable or node.spec.is_service:
        return None
    return node.domain, node.member or node.offer_state in _ABLE


def explain(job: Job) -> str:
    """Return the job's constraint on the size of a round for people, such as "a round needs a multiple of 4 nodes".
    Empty: it has none."""
    spec, most = job.spec, max(job.spec.max_nodes, job.agreed.max_nodes)
    if job.nodes_max:
        return f"the script has failed on more than {job.nodes_max} {'node' if job.nodes_max == 1 else 'nodes'}"
    if counts := [str(it) for it in job.round_sizes if spec.min_nodes <= it <= most]:
        sizes = " or ".join(filter(None, (", ".join(counts[:-1]), counts[-1])))
        keeper = "trainer" if job.node_counts else "script"
        return f"the {keeper} can keep its global batch only with {sizes} {'node' if counts == ['1'] else 'nodes'}"
    demands = [f"a multiple of {spec.node_multiple} nodes"] if spec.node_multiple > 1 else []
    demands += [f"whole segments of {spec.segment_size} nodes from one domain"] if spec.segment_size else []
    demands += ["the same role at each rank"] if job.lineup.places else []
    return f"a round needs {' and '.join(demands)}" if demands else ""


def missing(job: Job) -> str:
    """Return which services, roles or whole segments a job lacks for a round, as a text that begins with "; ". Empty:
    it only has too few nodes."""
    if job.lineup.awaits_options:
        return "; only services have joined, and no node that trains"
    texts = _missing_parts(job)
    return (f"; missing: {listed(texts)}" if texts else "") + ("" if job.lineup.places else _left_over(job))


def lack(job: Job) -> About | None:
    """Return whether a job that cannot form a round lacks a service or role (LACKS_PART), or a whole segment
    (NO_SEGMENT), or a size for its trainer (KEEPS_BATCH). None: it only has too few nodes."""
    if job.lineup.awaits_options:
        return About.LACKS_PART
    if job.node_counts and job.counts.usable >= least(job) > usable(job):
        return About.KEEPS_BATCH
    if not job.lineup.places and not job.round_sizes and job.counts.usable > usable(job):
        return About.NO_SEGMENT
    return About.LACKS_PART if _missing_parts(job) else None


def _missing_parts(job: Job) -> list[str]:
    wanted = job.lineup.minimums
    if usable(job) < min(job.counts.usable, least(job)):  # spares of other roles wait
        wanted |= {Part(False, role): count for role, count in Counter(job.lineup.places).items()}
    counts = {part: _usable_of(job, part) for part in wanted}
    return [f"{part} ({counts[part]} of {count})" for part, count in wanted.items() if counts[part] < count]


def _left_over(job: Job) -> str:
    """Return a text that begins with "; " about usable nodes that cannot get a seat, because they fill no segment or
    would change the global batch. Empty: there are none."""
    rest = job.counts.usable - usable(job)
    if rest and job.round_sizes:
        why = explain(job) or "the trainer must keep its global batch"
        return f"; further nodes do not count, because {why}{_way_to_shrink(job)}"
    return f"; {rest} more fill no segment of {job.spec.segment_size} nodes from one domain" if rest else ""


def _way_to_shrink(job: Job) -> str:
    """Return a text that begins with "; " about the option that lets the remaining nodes train. Empty: none."""
    if not job.node_counts or job.round is None or not job.round.same_training or job.counts.usable < least(job):
        return ""
    return (
        f"; `rdzvctl set {shlex.quote(job.run_id)} same_training=0` lets it go on now, "
        "with another batch that may skip or repeat samples"
    )
