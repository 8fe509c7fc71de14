"""A round runs one program (One script, Same arguments, Own success)."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from rendezvousd.common.alert_kinds import NODES_DIFFER
from rendezvousd.common.exit_codes import USAGE
from rendezvousd.common.program import ANY_COMMAND
from rendezvousd.common.text import listed
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.job import Job
from rendezvousd.core.membership.admit import DAEMON, block
from rendezvousd.core.membership.census import ScriptCall, Version
from rendezvousd.core.membership.command import NOT_RUN, SCRIPTS_MAX, differ_only_in_time, first_difference, was_run
from rendezvousd.core.membership.counts import holds_seat, update_node
from rendezvousd.core.membership.node import Departure, Node
from rendezvousd.core.membership.state import Ending
from rendezvousd.core.settings import Limits


def settle(job: Job, limits: Limits, now: float) -> Job:
    """Keep each round to one program: refuse later nodes whose arguments differ from the members', and bar nodes with
    an outvoted version of the script from a seat."""
    return job if job.ending is not None else _vote(_refuse_newcomers(job, limits), now)


# ---------------------------------------------------------------------------------------------------- the script


def _vote(job: Job, now: float) -> Job:
    """Choose one version of each script, and put the others in `job.outvoted`. Nodes with those versions get no seat.

    Rule "One script": Of the contents of a script with one name and role, only one gets seats: that of most members,
    then that of the last round, then that of most nodes. The other nodes wait outside, and read their scripts again.
    A `#!` line does not count.
    Why: Two versions would train as one model. A file server may show an edit to some hosts later than to others.
    Checked in tests/daemon/unit/core/identity/test_programs.py.

    For example, three members have the old train.py and a new node has an edited one. The new node waits outside until
    its file is the same.
    """
    versions = job.census.versions
    if not job.outvoted and (len(versions) < 2 or len({(it.role, it.name) for it in versions}) == len(versions)):
        return job
    nodes = sorted((node for node in job.nodes.values() if node.counted.version), key=lambda node: node.arrival)
    members = Counter(node.counted.version for node in nodes if holds_seat(job, node))
    last = () if job.round is None else job.round.scripts
    rivals: dict[tuple[str, str], list[Version]] = defaultdict(list)
    for version in filter(None, dict.fromkeys(node.counted.version for node in nodes)):
        rivals[version.role, version.name].append(version)
    winners = {max(those, key=lambda it: (members[it], it.content in last, versions[it])) for those in rivals.values()}
    bodies = {
        it: (it.role, it.name, node.program.body)
        for node in nodes
        if (it := node.counted.version) and node.program and node.program.body
    }
    winning = {bodies[it] for it in winners if it in bodies}
    outvoted = frozenset(it for it in versions if it not in winners and bodies.get(it) not in winning)
    if outvoted == job.outvoted:
        return job
    changed, job = outvoted ^ job.outvoted, replace(job, outvoted=outvoted)
    for node in nodes:
        if node.counted.version in changed:
            job = update_node(job, node, now)
    return job


def scripts(members: Sequence[Node]) -> tuple[str, ...]:
    """Return the distinct content digests of the scripts of `members`, for `Round.scripts`. Empty: there are more than
    SCRIPTS_MAX."""
    found = tuple(dict.fromkeys(node.counted.version.content for node in members if node.counted.version))
    return found if len(found) <= SCRIPTS_MAX else ()


def are_compared(job: Job) -> bool:
    """Return whether members must read their scripts while they train, because the next round depends on them."""
    return bool(job.outvoted) or job.waiting_at is not None


def explain(job: Job) -> str:
    """Return a text that begins with "; " and names the nodes that get no seat because their script differs. Empty:
    there are none. It may look at every node."""
    outside = [node for node in job.nodes.values() if node.is_outside] if job.outvoted else []
    if not outside or (version := outside[0].counted.version) is None:
        return ""
    alike = (
        node
        for node in job.nodes.values()
        if (it := node.counted.version) and it[:2] == version[:2] and it not in job.outvoted
    )
    return (
        f"; {_names(outside)} {'waits' if len(outside) == 1 else 'wait'} outside with another {version.name} than "
        f"{_names(alike)}: copy the script, or give {ANY_COMMAND} if that is meant"
    )


# ---------------------------------------------------------------------------------------------------- the arguments


def alike_roles(members: Sequence[Node]) -> tuple[str, ...]:
    """Return the roles in which all `members` have the same script and arguments, so that later nodes need them too. A
    role that has shrunk to one member keeps that demand."""
    by_role: dict[str, list[Node]] = defaultdict(list)
    for node in members:
        by_role[node.spec.role].append(node)
    return tuple(
        role
        for role, (first, *others) in by_role.items()
        if (call := first.call) is not None
        and (all(node.call == call for node in others) if others else first.counted.agreed)
    )


def _refuse_newcomers(job: Job, limits: Limits) -> Job:
    """Move each node to `job.gone` that has never had a seat, and has another script or other arguments than the
    members of its role.

    Rule "Same arguments": If at least two members of a role have the same script and arguments, and no member differs,
    a later node of that role needs them too, as long as such a member is left. A pod is exempt, and so is a node with
    the submission or the lineage of these members, or whose arguments differ only in its own time of start.
    Why: Old and new arguments would train as one model. A scheduler's launchers may get the name of their host or pod.
    Checked in tests/daemon/unit/core/identity/test_programs.py.

    For example, two members run `train.py --lr 1e-4`. A third launcher with `--lr 3e-4` is refused.
    """
    agreed = job.census.agreed
    roles = {call.role for call in agreed}
    odd = {call for call in job.census.new if call.role in roles and call not in agreed} if roles else set()
    if not odd:
        return job
    present = [node for node in job.nodes.values() if node.uid not in job.failures.silence.nodes]
    for node in present:
        if (call := node.counted.new) is not None and call in odd and not holds_seat(job, node):
            members = [it for it in present if it.counted.agreed and it.spec.role == call.role]
            if members and not _is_exempt(node, members):
                what, where = _difference(call, members), first_difference(node.command, members[0].command)
                cure = f"start all nodes again with the new command, or give {ANY_COMMAND} if they are meant to differ"
                refusal = Departure(by=DAEMON, reason=f"this node has {what}; {cure}{where}", exit_code=USAGE)
                job = block(job, node.uid, refusal, limits)
                job = alerts.add(job, NODES_DIFFER, f"node {node.name} was refused; it has {what}{where}")
    return job


def _is_exempt(node: Node, members: Sequence[Node]) -> bool:
    assert node.program is not None
    if node.command and members[0].command and differ_only_in_time(node.command, members[0].command):
        return True
    lineages = {it.program.lineage for it in members if it.program is not None} - {""}
    submissions = {it.submission for it in members} - {""}
    return node.program.is_pod or node.program.lineage in lineages or node.submission in submissions


def _difference(call: ScriptCall, members: Sequence[Node]) -> str:
    is_same_script = any(it.counted.agreed is not None and it.counted.agreed.script == call.script for it in members)
    return f"{'other arguments' if is_same_script else 'another script'} than {_names(members)}"


# ---------------------------------------------------------------------------------------------------- the success


def why_not_its_own(job: Job, ending: Ending, node: Node) -> str:
    """Return why `node`, a spare that has never had a seat, must not exit with the success of its job: no member ran
    its script or its arguments. Empty: it gets the job's outcome.

    Rule "Own success": A launcher that has never had a seat gets a success only for the script and the arguments of a
    member. Unless it is of the job's submission, it also needs the content and the working directory of one.
    Why: A second experiment with the same run id waits as a spare, and has not run.
    Checked in tests/daemon/unit/core/identity/test_programs.py.

    For example, a second experiment has the same run id and other arguments, and waits as a spare. When the first
    succeeds, it exits with an error.
    """
    if node.worker_group is not None or (node.work and node.work.program and node.work.program.is_free):
        return ""
    if not was_run(node.command, ending.ran):
        return NOT_RUN
    own = node.program
    if own is None or not ending.programs or (node.submission and node.submission == job.identity.submission):
        return ""
    if (own.name, own.first_content, own.folder) in ending.programs:
        return ""
    is_same_script = any(it[:2] == (own.name, own.first_content) for it in ending.programs)
    what = "in this working directory" if is_same_script else "with this content"
    return (
        f"the job has ended, and no node ran {own.name} {what}; give each run its own --rdzv-id, "
        f"or {ANY_COMMAND} to a spare that is meant to differ"
    )


def _names(nodes: Iterable[Node]) -> str:
    return listed([node.name for node in sorted(nodes, key=lambda node: node.arrival)])
