"""Why a job or a node is in its state, and what to do about it. Pure: the caller has read everything from the daemon.

The rules for jobs are in RULES. The first one that applies answers, so causes stand before their consequences.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import takewhile

from msgspec.structs import replace

from rdzv.operator.records import Diagnosis, Event, Job, Node
from rdzv.operator.safe_text import argument
from rdzv.operator.topics import CAUSES, REMEDIES, Heading, remedy
from rendezvousd.common.alert_kinds import BAD_NODE, SERVICE_STATE, STALL, WAIT
from rendezvousd.common.durations import duration
from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN
from rendezvousd.common.explanations import About
from rendezvousd.common.text import first_few, listed
from rendezvousd.common.trainings import how_to_continue

# A round that broke within this time did not train: its workers fail on every start (s).
QUICK_S = 120.0
# A round that has run this long has shown that its nodes reach each other (s).
CONNECTED_S = 20.0
TOGETHER_S = 120.0  # a launcher that was refused this long before a job began may belong to it
STEP_S, STEPS_LATE = 10.0, 3  # a step is late after this time, and after this many usual steps
TRACEBACK_LINES = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """What the daemon knows about a job."""

    job: Job
    events: Sequence[Event] = ()  # of this job, oldest first
    others: Sequence[Job] = field(default=())
    trouble: str = ""  # of the daemon's backend
    backend: str = ""  # its name
    refused: Sequence[tuple[str, str, float]] = ()  # launchers of any job: address, reason, seconds since

    @property
    def nodes(self) -> Sequence[Node]:
        return self.job.nodes or ()

    @property
    def usable(self) -> int:
        """The number of nodes that a next round could have."""
        return sum(node.state not in ("leaving", "cooling down", "unfit") for node in self.nodes if not node.service)

    @property
    def seatable(self) -> int:
        """The same, in the shape of the job."""
        return self.usable - self.job.left_over

    @property
    def is_below_minimum(self) -> bool:
        """Whether the running round could not start again, because an operator has raised the minimum."""
        return 0 < self.seatable < self.job.min_nodes and 0 < self.job.round_nodes < self.job.min_nodes

    def present(self, name: str) -> bool:
        return any(node.name == name for node in self.nodes)

    def absent(self, kind: str) -> list[Event]:
        """Return the last event of each node that is not here because of this, newest first."""
        last: dict[str, Event] = {}
        for event in reversed(self.events):
            if event.node and event.kind.startswith("node-"):
                last.setdefault(event.node, event)
        return [event for event in last.values() if event.kind == kind and not self.present(event.node)]


def why_job(facts: Facts) -> Diagnosis:
    """Return why a job is in its state."""
    found = next(found for rule in RULES if (found := rule(facts)) is not None)
    if facts.job.recurring_error and found.topic in (Heading.WORKER, Heading.OUTAGE):
        found = _with_recurring_error(found, facts.job)
    standings = first_few([node.oddity for node in facts.nodes if node.is_suspect], "hosts may be bad")
    repeated = BAD_NODE if standings and facts.job.alert_is_standing else ""
    alerts = [text for kind, text in facts.job.alerts.items() if kind != repeated]
    trouble = facts.trouble if facts.backend == "local" else ""  # it stops no job
    report = f"its report is {facts.job.report}" if facts.job.report else ""
    texts = (facts.job.sizes, facts.job.went_back, *alerts, *standings, trouble, report)
    more = (sentence(text) for text in texts if text)
    return replace(found, text=" ".join((found.text, *more)))


def _with_recurring_error(found: Diagnosis, job: Job) -> Diagnosis:
    text = found.text if job.recurring_error in found.text else f"{found.text} {sentence(job.recurring_error)}"
    todo = "Look at the data and the code of this step."
    todo += (
        " Then start the job again." if job.state == "failed" else f" To end the job: rdzvctl close {argument(job.id)}"
    )
    return replace(found, text=text, todo=todo)


def why_node(facts: Facts, name: str) -> Diagnosis:
    """Return why a node of this job is in its state. It may have gone."""
    node = next((it for it in facts.nodes if it.name == name), None)
    if node is None:
        return _gone(facts, name)
    found = _state_of(facts, node)
    if not node.is_suspect or sentence(node.oddity) in found.text:
        return found
    return replace(found, text=f"{found.text} {sentence(node.oddity)}")


def _state_of(facts: Facts, node: Node) -> Diagnosis:
    job = facts.job
    name = node.name
    for_s = f"for {duration(node.state_s)}"
    match node.state:
        case "unfit":
            return Diagnosis(
                topic=Heading.UNFIT, text=f"{name} is unfit: {node.unfit}.", todo=remedy(Heading.UNFIT, node=name)
            )
        case "spare" if job.spares_explain and node.is_suspect:
            return _avoided(facts, node, f"{name} waits as a spare {for_s}, because rounds prefer other nodes.")
        case "spare" if job.spares_explain:
            return _spare(facts, f"{name} waits as a spare {for_s}: {job.spares_explain}.")
        case "spare" if not job.busy:
            return Diagnosis(topic=Heading.JOINS, text=f"{name} is let in soon: {job.explain}.")
        case "running" | "succeeded" if node.state != "running" or STALL not in job.alerts:
            return Diagnosis(
                topic=Heading.RUNNING,
                text=f"{name} is {node.state} {for_s}: {_ranks(node)} of {job.ranks} in {job.id}.",
            )
        case _:
            found = why_job(facts)
            return Diagnosis(topic=found.topic, text=f"{name} is {node.state} {for_s}. {found.text}", todo=found.todo)


# ------------------------------------------------------------------------------------------------ rules for jobs


def _ended(facts: Facts) -> Diagnosis | None:
    found = _cause_of_end(facts)
    if found is None or not facts.job.rescue_from:
        return found
    return replace(found, todo=f"{found.todo} {how_to_continue(facts.job.rescue_from)}".lstrip())


def _cause_of_end(facts: Facts) -> Diagnosis | None:
    job, cause = facts.job, facts.job.last_break
    if job.state in ("waiting", "running"):
        return None
    if job.state == "not-served" and job.cordoned_hosts:
        return _cordoned(f"{job.id} has no nodes.", job)
    if job.state == "not-served":
        todo = (
            "Read the daemon's log. Other jobs are served. The next daemon, or this one after a restart, tries again."
        )
        return Diagnosis(topic=Heading.NOT_SERVED, text=f"{job.id} is not served: {job.explain}.", todo=todo)
    if job.state == "failed" and cause is not None:
        if cause.kind == "join-timeout" and job.cordoned_hosts:
            return _cordoned(f"{job.id} has failed: {cause.text}.", job)
        refused = facts.absent("node-refused")
        if cause.kind == "join-timeout" and refused:
            return _options(f"{job.id} has failed: {cause.text}", refused[0])
        if cause.kind == "join-timeout" and (token := _refused_token(f"{job.id} has failed: {cause.text}.", facts)):
            return token
        if cause.kind == "store-lost" and job.exit_code == DO_NOT_RUN_AGAIN:
            todo = (
                "Use a standing daemon that keeps its state, as plain `rendezvousd` does. A new job has an empty store."
            )
            return Diagnosis(topic=Heading.DAEMON, text=f"{job.id} has failed: {cause.text}.", todo=todo)
        todo = f"{remedy(CAUSES[cause.kind], job=job.id, node=cause.node)} Then start the job again."
        text = f"{job.id} has failed: {cause.text}{_each_time(facts)}."
        return Diagnosis(topic=CAUSES[cause.kind], text=text, todo=todo, details=_tail(cause.traceback))
    return Diagnosis(topic=Heading.ENDED, text=f"{job.id}: {job.explain}.")


def _backend(facts: Facts) -> Diagnosis | None:
    if not facts.trouble or facts.backend == "local":
        return None
    job = facts.job
    effect = "cannot restart its workers or end" if job.state == "running" else "cannot start a round"
    topic = Heading.FOLDER if facts.backend == "folder" else Heading.BACKEND
    return Diagnosis(topic=topic, text=f"{job.id} {effect}: {facts.trouble}.", todo=REMEDIES[topic])


def _silent(facts: Facts) -> Diagnosis | None:
    silent = [node for node in facts.nodes if node.state == "silent"]
    if not silent:
        return None
    job = facts.job
    names = listed([node.name for node in silent])
    lasted = duration(max(node.silent_s for node in silent))
    text = f"{job.id} runs, but the daemon has received nothing from {names} for {lasted}. The workers may train on."
    command = f"rdzvctl remove --job={shlex.quote(job.id)} {argument(silent[0].name)}"
    todo = f"Wait if a link is down or a host is paused. If the host is dead: {command}"
    return Diagnosis(topic=Heading.LOST, text=text, todo=todo)


def _outage(facts: Facts) -> Diagnosis | None:
    job = facts.job
    if not job.outage or job.last_break is None or job.waits_for == "nodes":
        return None
    now = f"The next try is in {duration(job.left_s)}." if job.left_s else f"Round {job.round} tries again."
    cause = job.tried_cause or job.last_break.text
    text = f"{job.id} waits out an outage: {job.outage}. {now} Tries use no restart. In the last one, {cause}."
    todo = remedy(Heading.OUTAGE, job=job.id)
    return Diagnosis(topic=Heading.OUTAGE, text=text, todo=todo, details=_tail(job.last_break.traceback))


def _fails_again(facts: Facts) -> Diagnosis | None:
    job, cause = facts.job, facts.job.last_break
    again = _each_time(facts)
    recovered = job.state == "running" and (job.round_age_s or 0) > QUICK_S
    trains_on = job.state == "running" and any(node.state == "getting ready" for node in facts.nodes)
    if cause is None or cause.kind != "worker-failed" or not again or recovered or trains_on:
        return None
    has_steps = any(node.progress is not None and node.progress.step is not None for node in facts.nodes)
    if job.state == "running" and has_steps and job.tried_cause:
        return None  # the outage is over
    if job.state == "running" and _is_past_failures(facts, cause.node, has_steps=has_steps):
        return None
    text = f"Workers of {job.id} fail on every start: {cause.text}{again}. "
    text += f"{job.restarts_used} of {job.max_restarts} restarts are used."
    todo = remedy(Heading.WORKER, job=job.id, node=cause.node)
    return Diagnosis(topic=Heading.WORKER, text=text, todo=todo, details=_tail(cause.traceback))


def _is_past_failures(facts: Facts, culprit: str, *, has_steps: bool) -> bool:
    """Return whether the running round lacks the node that has failed, or trains for much longer than the last one."""
    if any(node.name == culprit and node.node_rank is None and node.state != "running" for node in facts.nodes):
        return True
    last = {event.kind: event.unix_s for event in facts.events if event.round == facts.job.round - 1}
    if not has_steps or not {"round-formed", "round-broke"} <= last.keys():
        return False
    return (facts.job.round_age_s or 0) > 2 * (last["round-broke"] - last["round-formed"])


def _unreachable(facts: Facts) -> Diagnosis | None:
    job, cause = facts.job, facts.job.last_break
    out = any(node.state == "cooling down" for node in facts.nodes)
    tries = job.state == "running" and (job.round_age_s or 0) < CONNECTED_S
    if cause is None or cause.kind not in ("network", "store-lost") or (job.state == "running" and not (out or tries)):
        return None
    state = "runs without a node" if out else "tries again"
    text = f"{job.id} {state if job.state == 'running' else 'waits'}: {cause.text}."
    topic = CAUSES[cause.kind]
    return Diagnosis(topic=topic, text=text, todo=remedy(topic, job=job.id, node=cause.node))


def _busy(facts: Facts) -> Diagnosis | None:
    job = facts.job
    if not job.busy:
        return None
    if job.state != "running":
        command = f"rdzvctl remove --job={shlex.quote(job.id)} {argument(job.busy_node or 'NODE')}"
        todo = f"Wait. To give up this state and use a checkpoint: {command}"
        return Diagnosis(topic=Heading.BUSY, text=f"{job.id} is {job.explain}.", todo=todo)
    todo = f"Wait: the workers train on. To stop them now, and lose this work: rdzvctl restart {argument(job.id)}"
    return Diagnosis(topic=Heading.BUSY, text=f"{job.id} runs: {job.explain_detail}.", todo=todo)


def _unfit(facts: Facts) -> Diagnosis | None:
    job, node = facts.job, next((it for it in facts.nodes if it.state == "unfit"), None)
    if node is None or job.waits_for not in ("", "nodes"):
        return None
    text = f"{job.id} {'runs' if job.state == 'running' else 'waits'}: {job.explain}."
    return Diagnosis(topic=Heading.UNFIT, text=text, todo=remedy(Heading.UNFIT, node=node.name))


def _stopping(facts: Facts) -> Diagnosis | None:
    job = facts.job
    if job.waits_for != "stopping":
        return None
    if job.explain_kind == About.HEALTH_CHECKS.value:
        return Diagnosis(topic=Heading.UNFIT, text=f"{job.id} waits: {job.explain}.")
    busy = [node for node in facts.nodes if node.state in ("stopping", "leaving")]
    longest = max((node.state_s for node in busy), default=0.0)
    names, first = listed([node.name for node in busy]), busy[0].name if busy else "NODE"
    text = f"All nodes of {job.id} wait for workers to stop on {names}, for {duration(longest)} now."
    return Diagnosis(topic=Heading.STOPPING, text=text, todo=remedy(Heading.STOPPING, node=first))


def _no_segment(facts: Facts) -> Diagnosis | None:
    job = facts.job
    if job.waits_for != "nodes" or job.explain_kind != About.NO_SEGMENT.value:
        return None
    todo = f"Start more nodes in one of these domains: rdzvctl nodes -o wide {argument(job.id)}"
    return Diagnosis(topic=Heading.TOO_FEW, text=f"{job.id} waits: {job.explain}.", todo=todo)


def _keeps_batch(facts: Facts) -> Diagnosis | None:
    job = facts.job
    if job.waits_for != "nodes" or job.explain_kind != About.KEEPS_BATCH.value:
        return None
    todo = "Start more nodes, so that the training stays the same."
    return Diagnosis(topic=Heading.TOO_FEW, text=f"{job.id} waits: {job.explain}.", todo=todo)


def _lacks_part(facts: Facts) -> Diagnosis | None:
    job = facts.job
    if job.waits_for != "nodes" or job.explain_kind != About.LACKS_PART.value:
        return None
    todo = f"Start the missing nodes with --rdzv-id={shlex.quote(job.id)}. A spare replaces only its own kind."
    text = " ".join(
        [f"{job.id} waits: {job.explain}.", *(sentence(it.text) for it in facts.absent("node-refused")[:1])]
    )
    return Diagnosis(topic=Heading.TOO_FEW, text=text, todo=todo)


def _too_few(facts: Facts) -> Diagnosis | None:
    job = facts.job
    if job.waits_for != "nodes":
        return None
    here = facts.usable
    more = max(1, job.min_nodes - here)
    left = f", {duration(job.left_s)} left" if job.left_s is not None else ""
    text = f"{job.id} waits for {more} more node{'s' * (more > 1)}: {here} of {job.min_nodes} joined{left}."
    if job.cordoned_hosts:
        return _cordoned(text, job)
    if refused := facts.absent("node-refused"):
        return _options(text.rstrip("."), refused[0])
    if facts.job.kept_out:
        return _kept_out(text, facts)
    others = _others_that_wait(facts)
    if token := _refused_token(text, facts):
        last = [sentence(it.text) for it in facts.absent("node-lost")[:1]]
        return Diagnosis(topic=token.topic, text=" ".join((token.text, *last, others)).rstrip(), todo=token.todo)
    if others:
        return Diagnosis(
            topic=Heading.SIMILAR_IDS, text=f"{text} {others}", todo=remedy(Heading.SIMILAR_IDS, job=job.id)
        )
    if lost := facts.absent("node-lost"):
        todo = remedy(Heading.LOST, job=job.id, node=lost[0].node)
        return Diagnosis(topic=Heading.LOST, text=f"{text} {sentence(lost[0].text)}", todo=todo)
    if gone := facts.absent("node-removed") or facts.absent("node-left"):
        todo = remedy(Heading.TOO_FEW, job=job.id)
        if facts.absent("node-removed"):
            todo += f"\nWith rdzvrun --hosts, give a drained host back: rdzvctl uncordon {argument(gone[0].node)}"
        return Diagnosis(topic=Heading.ASKED, text=f"{text} {sentence(gone[0].text)}", todo=todo)
    return Diagnosis(topic=Heading.TOO_FEW, text=text, todo=remedy(Heading.TOO_FEW, job=job.id))


def _other_waits(facts: Facts) -> Diagnosis | None:
    job = facts.job
    topic = {
        "ready": Heading.NOT_READY,
        "worker-lease": Heading.LEASE,
        "lost-nodes": Heading.LOST,
        "daemon": Heading.DAEMON,
        "last-call": Heading.LAST_CALL,
    }.get(job.waits_for)
    if topic is None:
        return None
    missing = facts.absent("node-lost")
    node = missing[0].node if missing else "the missing node"
    todo = remedy(topic, job=job.id, node=node)
    return Diagnosis(topic=topic, text=f"{job.id} waits: {job.explain}.", todo=todo)


def _stalled(facts: Facts) -> Diagnosis | None:
    """Only the launchers see all signs of life, so their alert decides. `why_job` adds its text."""
    job = facts.job
    if job.state != "running" or STALL not in job.alerts:
        return None
    steps = [node.progress.step for node in facts.nodes if node.progress is not None and node.progress.step is not None]
    after = f" since step {min(steps)}" if steps else ""
    text = f"{job.id} has made no progress{after}. A worker may hang."
    todo = f"To see their stacks, with py-spy on the nodes: rdzvctl stacks {argument(job.id)}\n"
    todo += (
        _lower_minimum(facts) if facts.is_below_minimum else f"To start them again: rdzvctl restart {argument(job.id)}"
    )
    return Diagnosis(topic=Heading.HANG, text=text, todo=todo)


def _running(facts: Facts) -> Diagnosis:
    job = facts.job
    text = f"{job.id} runs: {job.explain_detail}."
    if any(node.state == "getting ready" for node in facts.nodes):
        todo = "Wait: a node can have a seat when its workers reach rdzv.rounds(). Its console has their output."
        return Diagnosis(topic=Heading.JOINS, text=text, todo=todo)
    if job.kept_out:
        return _kept_out(text, facts)
    if job.trainer_count < (job.target_nodes or job.max_nodes) and (token := _refused_token(text, facts)):
        return token
    if facts.is_below_minimum:
        text += f" The next round needs {job.min_nodes} nodes, and the job has {facts.usable}."
        return Diagnosis(topic=Heading.TOO_FEW, text=text, todo=_lower_minimum(facts))
    if why := job.growth_needs:
        todo = "The job can use no more nodes. A spare replaces a lost one." if job.is_largest else "Start more nodes."
        return Diagnosis(topic=Heading.SPARE, text=f"{text} Spares wait, because {why}.", todo=todo)
    if job.spares_explain:
        full = job.round_nodes >= (job.target_nodes or job.max_nodes)
        why = "the round is full" if full else "this round lets in no more nodes"
        return _spare(facts, f"{text} Spares wait, because {why}.")
    states = {node.state for node in facts.nodes if node.state != "spare" or not node.service}
    for state, topic in (("cooling down", Heading.SITS_OUT), ("spare", Heading.JOINS)):
        if state in states:
            return Diagnosis(topic=topic, text=text, todo=remedy(topic, job=job.id))
    return _trains(facts, text)


def _trains(facts: Facts, text: str) -> Diagnosis:
    job = facts.job
    if makes_steps := _makes_steps(facts):
        text += " It makes steps." if job.alerts else " It makes steps, and is well."
    if job.last_break is not None:
        text += f" The previous round broke because {job.tried_cause or job.last_break.text}."
    return Diagnosis(topic=Heading.RUNNING, text=text, todo="" if makes_steps else _while_running(job))


def _makes_steps(facts: Facts) -> bool:
    """Return whether each node that has finished steps has finished one lately."""
    reports = [node.progress for node in facts.nodes if node.progress is not None and node.state == "running"]
    stepping = [report for report in reports if report.step is not None or report.counted_steps]
    is_recent = all(report.idle_s < max(STEP_S, STEPS_LATE * report.step_s) for report in stepping)
    return bool(stepping) and is_recent and not facts.job.alerts.keys() & {WAIT, SERVICE_STATE}


def _awaits_save(facts: Facts) -> Diagnosis | None:
    job = facts.job
    if not job.awaits_save:
        return None
    todo = f"Wait, or give up the steps since the last checkpoint: rdzvctl restart {argument(job.id)}"
    topic = Heading.JOINS if any(node.state == "spare" for node in facts.nodes) else Heading.RUNNING
    return Diagnosis(topic=topic, text=f"{job.id}: {job.explain}.", todo=todo)


def _while_running(job: Job) -> str:
    if job.explain_kind == About.AWAITS_SERVICE.value:  # a restart would make the service load again
        return f"Wait until the service passes its --ready-command. To see its output: rdzvctl logs {argument(job.id)}"
    if job.alerts.keys() & {WAIT, SERVICE_STATE}:  # a restart would not help
        return f"To see the last lines: rdzvctl logs {argument(job.id)}"
    return remedy(Heading.RUNNING, job=job.id)


RULES: tuple[Callable[[Facts], Diagnosis | None], ...] = (
    _ended,
    _backend,
    _silent,
    _outage,
    _fails_again,
    _busy,
    _stalled,
    _unreachable,
    _stopping,
    _unfit,
    _no_segment,
    _keeps_batch,
    _lacks_part,
    _too_few,
    _other_waits,
    _awaits_save,
    _running,
)


# ------------------------------------------------------------------------------------------------ parts


def _gone(facts: Facts, name: str) -> Diagnosis:
    """Explain a node that was in the job, or wanted to be."""
    kinds = {"node-refused": Heading.OPTIONS, "node-lost": Heading.LOST}
    event = next(it for it in reversed(facts.events) if it.node == name and it.kind.startswith("node-"))
    topic = kinds.get(event.kind, Heading.ASKED)
    todo = remedy(topic, job=facts.job.id, node=name)
    return Diagnosis(topic=topic, text=f"In {facts.job.id}, {event.text}.", todo=todo)


def _options(text: str, refused: Event) -> Diagnosis:
    todo = remedy(Heading.OPTIONS, node=refused.node)
    return Diagnosis(topic=Heading.OPTIONS, text=f"{text}. {sentence(refused.text)}", todo=todo)


def _cordoned(text: str, job: Job) -> Diagnosis:
    (host, why), *more = job.cordoned_hosts.items()
    others = f" So are {len(more)} other hosts." if len(more) > 1 else f" So is {more[0][0]}." if more else ""
    text += f" A launcher on {host} was refused, because this host is cordoned: {why.rstrip('.')}.{others}"
    return Diagnosis(topic=Heading.CORDONED, text=text, todo=remedy(Heading.CORDONED, host=host))


def _others_that_wait(facts: Facts) -> str:
    alike = _alike(facts)
    if not alike:
        return ""
    if len(alike) > 1:
        return f"{len(alike)} other jobs wait too: {listed([it.id for it in alike])}."
    return f"Another job waits too, with {alike[0].node_count} of {facts.job.min_nodes} nodes: {alike[0].id}."


def _refused_token(text: str, facts: Facts) -> Diagnosis | None:
    """Explain a missing node by the last refused launcher. None: there was none, or its host has joined since."""
    for address, reason, ago_s in facts.refused:
        joined = any(node.address == address for node in facts.nodes)
        has_returned = joined and facts.job.round > 0 and ago_s > (facts.job.round_age_s or 0) + TOGETHER_S
        if ago_s < facts.job.age_s + TOGETHER_S and not has_returned:
            text += f" A launcher at {address} was refused {duration(ago_s)} ago: {reason}."
            return Diagnosis(topic=Heading.TOKEN, text=text, todo=remedy(Heading.TOKEN))
    return None


def _lower_minimum(facts: Facts) -> str:
    job = facts.job
    return (
        f"Start the missing nodes. Until then a restart would stop the training. "
        f"Or lower the minimum: rdzvctl scale {argument(job.id)} {facts.seatable}:{job.max_nodes}"
    )


def _kept_out(text: str, facts: Facts) -> Diagnosis:
    lines = " ".join(map(sentence, facts.job.kept_out))
    return Diagnosis(topic=Heading.SAME_ID, text=f"{text} {lines}", todo=remedy(Heading.SAME_ID, job=facts.job.id))


def _avoided(facts: Facts, node: Node, text: str) -> Diagnosis:
    command = f"rdzvctl remove --job={shlex.quote(facts.job.id)} {argument(node.name)}"
    todo = f"Look at the host of {node.name}. It gets a seat only if no better node waits. To take it out: {command}"
    return Diagnosis(topic=Heading.SITS_OUT, text=text, todo=todo)


def _spare(facts: Facts, text: str) -> Diagnosis:
    job = facts.job
    spares = [node for node in facts.nodes if node.state == "spare"]
    if spares and not facts.is_below_minimum and all(node.is_suspect for node in spares):
        return _avoided(facts, spares[0], text)
    if facts.is_below_minimum:
        todo = _lower_minimum(facts)
    elif any(node.state == "succeeded" for node in facts.nodes):
        todo = "Nothing: some nodes have finished, and the spare ends with the job."
    elif job.left_over and facts.seatable <= job.round_nodes:
        todo = "It takes the place of a node that is lost. A larger round of this job's shape needs more nodes."
    elif job.round_nodes >= (job.target_nodes or job.max_nodes):
        nodes = f"{job.min_nodes}:{max(job.max_nodes, facts.seatable)}"
        todo = (
            f"It takes the place of a node that is lost. To make room for it: rdzvctl scale {argument(job.id)} {nodes}"
        )
    else:
        todo = f"It joins when the round ends: rdzvctl restart {argument(job.id)}"
    return Diagnosis(topic=Heading.SPARE, text=text, todo=todo)


def _alike(facts: Facts) -> list[Job]:
    """Return the other jobs that wait for their first round with the same --nnodes."""
    job = facts.job
    return [
        other
        for other in facts.others
        if other.id != job.id
        and job.round == other.round == 0
        and other.waits_for == "nodes"
        and (other.min_nodes, other.max_nodes) == (job.min_nodes, job.max_nodes)
    ]


def _each_time(facts: Facts) -> str:
    """Return how many rounds in a row broke soon because of a worker, as the end of a sentence."""
    formed = {event.round: event.unix_s for event in facts.events if event.kind == "round-formed"}
    broke = [event for event in reversed(facts.events) if event.kind == "round-broke"]
    quick = takewhile(
        lambda it: it.cause == "worker-failed" and it.unix_s - formed.get(it.round, it.unix_s) < QUICK_S, broke
    )
    rounds = list(quick)
    if len(rounds) < 2:
        return ""
    is_one_host = len({it.node for it in rounds}) == 1 and facts.job.max_nodes > 1 and not facts.job.recurring_error
    where = f", always on {rounds[0].node}" if is_one_host else ""
    return f" ({len(rounds)} rounds in a row broke soon after their start{where})"


def _tail(traceback: str) -> str:
    """Return the innermost frame of a traceback and the beginning of its exception, or the end of another text."""
    lines = traceback.strip().splitlines()
    frame = max((at for at, line in enumerate(lines) if line.startswith('  File "')), default=None)
    if frame is None:
        return "\n".join(lines[-TRACEBACK_LINES:])
    exception = next((at for at in range(frame, len(lines)) if not lines[at].startswith(" ")), frame)
    later = (f"  {line}" for line in lines[exception + 1 : exception + TRACEBACK_LINES])  # they must not look like ours
    return "\n".join((*lines[frame : exception + 1], *later))


def _ranks(node: Node) -> str:
    if node.first_rank is None:
        return "no ranks"
    last = node.first_rank + node.workers - 1
    return f"rank {last}" if node.workers == 1 else f"ranks {node.first_rank}-{last}"


def sentence(text: str) -> str:
    """Return a line as a sentence."""
    return f"{text[:1].upper()}{text[1:].rstrip('.')}."
