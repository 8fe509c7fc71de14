"""Compare the descriptions of the nodes of a round (Nodes differ)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from immutables import Map

from rendezvousd.common.alert_kinds import NODES_DIFFER
from rendezvousd.common.text import cut, first_few, listed
from rendezvousd.common.vitals import ALERT_BYTES, Description
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import Node

TRAITS_MAX = 5  # for each group of nodes in the alert
ABSENT = "none"


def compare(job: Job, members: Sequence[Node]) -> Job:
    """Compare the descriptions of the `members` of a new round, such as their versions and variables, and raise an
    alert that names the nodes that differ from the majority.

    Rule "Nodes differ": If members have different descriptions, one alert names those that differ from the majority,
    and what differs. It is repeated only if its text changes. No node is refused.
    Why: Another script or version mostly shows itself as a hang or as wrong numbers, but it may be intended.
    Checked in tests/daemon/unit/core/diagnosis/test_descriptions.py.
    """
    groups: dict[Description, list[Node]] = defaultdict(list)
    for node in members:
        if node.description:
            groups[node.description].append(node)
    if len(groups) < 2:
        return alerts.remember(alerts.end(job, NODES_DIFFER), odd=Map()) if job.diagnosis.odd else job
    usual = max(groups, key=lambda it: len(groups[it]))  # the first of several, so that of the lowest rank
    names, values = [it.name for it in groups.pop(usual)], dict(usual)
    odd, texts = {}, []
    for description, nodes in sorted(groups.items(), key=lambda item: -len(item[1])):
        what = _differences(dict(description), values)
        odd.update({it.uid: f"differs: {what}" for it in nodes})
        texts.append(f"{listed([it.name for it in nodes])} {'has' if len(nodes) == 1 else 'have'} {what}")
    text = f"nodes differ from {listed(names)}: {'; '.join(first_few(texts, 'groups differ'))}"
    text = cut(text, ALERT_BYTES - 64).replace("\n", " ")
    job = alerts.remember(job, odd=Map(odd))
    return job if any(it.text == text for it in alerts.standing(job)) else alerts.add(job, NODES_DIFFER, text)


def compare_variables(job: Job, members: Sequence[Node]) -> Job:
    """Raise an alert if a new member has another value of a variable that the script names, and on which the members of
    the last round agreed. Variables that differed among those belong to a host."""
    known = {it.uid: set(it.program.variables.split()) for it in members if it.program and it.program.variables}
    if not known:
        return job
    shared, named = job.diagnosis.shared_variables, job.diagnosis.named_variables
    has_survivor = bool(shared) and any(it.member for it in members)
    for node in (it for it in members if has_survivor and not it.member and it.uid in known):
        names = _names(shared - known[node.uid]) | (_names(known[node.uid]) - named)
        if names:
            text = f"node {node.name} has another value of {listed(sorted(names))} than the members of the last round"
            job = alerts.add(job, NODES_DIFFER, cut(text, ALERT_BYTES - 64).replace("\n", " "))
            break
    shared = frozenset(set.intersection(*known.values()))
    return alerts.remember(
        job, shared_variables=shared, named_variables=frozenset(_names(set().union(*known.values())))
    )


def _names(variables: Iterable[str]) -> set[str]:
    return {it.partition("=")[0] for it in variables}


def _differences(odd: dict[str, str], usual: dict[str, str]) -> str:
    names = sorted((it for it in odd.keys() | usual.keys() if odd.get(it) != usual.get(it)), key=str.swapcase)
    return listed([f"{it} {odd.get(it, ABSENT)} (not {usual.get(it, ABSENT)})" for it in names], TRAITS_MAX)
