"""The additions of half of the seeds to the unchanged job of plan.py: other jobs, other tokens and options, and
sequences that faults at random times hardly produce."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from typing import TypeAlias

from tests.sim.world import plan as plans
from tests.sim.world.calm import calm
from tests.sim.world.one_round import parted
from tests.sim.world.plan import QUIET_AT_S, Fault, Mode, Plan, Wide
from tests.sim.world.services import served
from tests.sim.world.shapes import shaped

# Known limitations of the daemon are not drawn: "defaults" that differ from daemon to daemon, and some sequences.
PENDING: tuple[str, ...] = ()
LARGE = range(65, 73)  # the nodes of a job that is treated as a large one
HOSTED = 0.3  # of the runs with one daemon and one job
SURVIVE = 0.3  # of the jobs have nodes whose workers survive a round
POLITE = 4  # one seed in so many has agreed stops
FULL = 0.15  # of the runs with etcd: it is out of space for a while
# Lower seeds are left as they are, because they find the deliberate bugs.
SHAPED_FROM, SHAPED = 10**6, 5  # one seed in so many is a job on GPUs
RESCUED_FROM, RESCUED = 2 * 10**6, 7  # one seed in so many is a job with --rescue
LATE_FROM = 3 * 10**6  # a million jobs have --late-seats unless they have --rescue, and some of the later ones
CALM_FROM, CALM = 4 * 10**6, 11  # one seed in so many has only events that torchrun sits out
SERVED_FROM, SERVED = 5 * 10**6, 23  # one seed in so many is a job with a service
PARTED_FROM, PARTED = 6 * 10**6, 13  # one seed in so many has a long cut
DRIFT = 0.0005  # of the clocks where workers end with a lease; the code allows for twice as much


def plan(seed: int, mode: Mode | None = None) -> Plan:
    """Return the plan of a seed. Without a mode, the seed also chooses the mode."""
    narrow = plans.plan(seed, mode)
    if seed >= PARTED_FROM and (seed - PARTED_FROM) % PARTED == 0:
        return parted(narrow, random.Random(f"parted {seed}"))
    if seed >= CALM_FROM and (seed - CALM_FROM) % CALM == 0:
        return calm(narrow, random.Random(f"calm {seed}"))
    chance = random.Random(f"plan2 {seed}")
    serves = seed >= SERVED_FROM and (seed - SERVED_FROM) % SERVED == 0
    found = narrow if chance.random() < 0.5 or serves else _widened(narrow, chance)
    is_plain = found.nodes == narrow.nodes and found.wide.beside is None and not found.wide.story and not serves
    if is_plain and seed >= SHAPED_FROM and seed % SHAPED == 0:
        found = shaped(found, random.Random(f"shaped {seed}"))
    chance = random.Random(f"hosted {seed}")
    several = found.size != "1"  # a daemon for one node waits for ever for a second one
    may_host = several and not found.members and found.wide.beside is None and not found.wide.story
    found = _hosted(found, chance) if may_host and chance.random() < HOSTED else found
    rescues = seed >= RESCUED_FROM and (seed - RESCUED_FROM) % RESCUED == 0
    found = found if rescues or serves else _surviving(found, random.Random(f"survive {seed}"))
    is_polite = (seed // SERVED if serves else seed) % POLITE == POLITE - 1
    found = _polite(found, random.Random(f"polite {seed}")) if is_polite else found
    found = _rescued(found, random.Random(f"rescue {seed}")) if rescues else found
    found = served(found, random.Random(f"served {seed}")) if serves else found
    chance = random.Random(f"full {seed}")
    return _full(found, chance) if found.members and chance.random() < FULL else found


def _surviving(plan: Plan, chance: random.Random) -> Plan:
    """Workers of all nodes or of some can go on in the next round, and rounds break more often."""
    is_late = LATE_FROM <= plan.seed < LATE_FROM + 10**6
    if chance.random() >= SURVIVE and not is_late:
        return plan
    kinds = [chance.choice(("fail", "fail", "kill", "join")) for _ in range(chance.choice((1, 2, 4)))]
    newcomer = f"{plan.names}{plan.nodes}"
    who = [newcomer if kind == "join" else _node(plan, chance) for kind in kinds]
    faults = [Fault(_at(chance, 38, 1.0), kind, node, number=1) for kind, node in zip(kinds, who, strict=True)]
    late_seats = is_late or (plan.seed > LATE_FROM and plan.seed % 3 == 0)
    wide = replace(plan.wide, survive=chance.choice((1.0, 1.0, 0.5)), late_seats=late_seats)
    plan = _with_faults(replace(plan, wide=wide), faults)
    return _with_leases(plan) if chance.random() < 0.2 else plan


def _rescued(plan: Plan, chance: random.Random) -> Plan:
    """All nodes or some have --rescue. Rounds break more often, and other faults happen during their rescues."""
    faults = list(plan.faults) if plan.wide.story or chance.random() < 0.4 else []
    for _ in range(chance.choice((1, 2, 3))):
        at = _at(chance, min(35, plan.work_s + 3), 3.0)
        what = chance.choice(("fail", "fail", "kill", "hang", "restart"))
        who = "operator" if what == "restart" else _node(plan, chance)
        faults.append(Fault(at, what, who, number=int(what == "fail")))
        at, for_s = at + chance.choice((0.3, 2.0, 5.0)) * chance.random(), chance.choice((0.2, 3.0, 9.0))
        what = chance.choice(("", "", "kill", "leave", "cut", "pause", "daemon-kill", "daemon-kill", "daemon-end"))
        daemon = f"d{chance.randrange(plan.daemons)}"
        if plan.wide.grace_s and chance.random() < 0.5:
            what = chance.choice(("drain", "warned"))
        if what:
            who = daemon if what.startswith("daemon-") else _node(plan, chance)
            faults.append(Fault(at, what, who, daemon if what == "cut" else "", for_s))
    wide = replace(plan.wide, rescue=chance.choice((1.0, 1.0, 1.0, 0.5)))
    chance.random()  # fixed seeds rely on the place of each later draw
    plan = _with_faults(replace(plan, faults=(), max_restarts=chance.choice((0, 3, 10, 10)), wide=wide), faults)
    return _with_leases(plan) if chance.random() < 0.15 else plan


def _widened(plan: Plan, chance: random.Random) -> Plan:
    often, sometimes, seldom, rarely = (chance.random() < part for part in (0.4, 0.25, 0.12, 0.006))
    etcd = plan.members > 0
    wide = Wide(
        token=chance.choice(("s", "s", "")),
        scheduled=random.Random(f"scheduled {plan.seed}").random() < 0.25,
        stop=chance.random() < 0.2,
        settles_s=tuple(chance.choice((1.0, 3.0, 5.0)) for _ in range(plan.daemons)) if etcd and often else (),
        small_max=chance.choice((1, 2)) if sometimes else 0,
        operations_max=chance.choice((4, 8)) if etcd and chance.random() < 0.4 else 0,
        compacts=etcd and chance.random() < 0.4,
        calls=chance.random() < 0.4,
    )
    if "defaults" in PENDING:
        wide = replace(wide, settles_s=())
    plan = replace(plan, wide=wide)
    if wide.stop:
        plan = _with_leases(plan)
    if rarely:
        return _large(plan, chance)
    if chance.random() < 0.15:
        readers = [Fault(_at(chance, 30), "slow-reader", _node(plan, chance), "", chance.uniform(2.0, 20.0))]
        plan = _with_faults(plan, readers)
    if chance.random() < 0.5:
        name = chance.choice([name for name in STORIES if not etcd or name not in FORGETFUL])
        if name in PENDING:
            return plan
        plan = STORIES[name](replace(plan, wide=replace(plan.wide, story=name)), chance)
    if seldom and plan.wide.quiet_at_s == QUIET_AT_S:
        plan = replace(plan, wide=replace(plan.wide, beside=_beside(plan, chance)))
    return plan


def _hosted(plan: Plan, chance: random.Random) -> Plan:
    """The launcher of the first node hosts the daemon. It dies or leaves, and returns."""
    host = f"{plan.names}0"
    faults = [
        replace(fault, what="power", who=host) if fault.what == "daemon-power" else fault for fault in plan.faults
    ]
    for _ in range(chance.choice((0, 1, 1, 2))):
        what = chance.choice(("kill", "kill", "power", "leave", "daemon-kill"))
        back_s = chance.choice((0.2, 2.0, 8.0, 20.0)) * (0.5 + chance.random())
        at = _at(chance, 38, 0.5)
        faults.append(Fault(at, what, "d0" if what == "daemon-kill" else host, "", back_s))
        if plan.nodes > 1 and chance.random() < 0.3:  # another node is late
            late = f"{plan.names}{chance.randrange(1, plan.nodes)}"
            faults.append(Fault(at + chance.uniform(-1.0, back_s), "cut", late, "d0", chance.uniform(1.0, 9.0)))
    return _with_faults(replace(plan, faults=(), wide=replace(plan.wide, hosted=True)), faults)


def _polite(plan: Plan, chance: random.Random) -> Plan:
    """Nodes are drained in any phase, some at the same time, and most workers save their state first. In the middle of
    this, other faults happen."""
    wide = replace(plan.wide, asks=chance.random() < 0.9, grace_s=chance.choice((2.0, 10.0, 60.0)))
    grow = "polite" if plan.grow != "never" and chance.random() < 0.4 else plan.grow
    plan = replace(plan, grow=grow, wide=wide, faults=plan.faults if chance.random() < 0.6 else ())
    stops: list[Fault] = []
    for _ in range(chance.choice((1, 1, 2, 3))):
        soon = stops and chance.random() < 0.5
        at = stops[-1].at + chance.choice((0.0, 0.1, 2.0)) * chance.random() if soon else _at(chance, 38, 0.5)
        what, back_s = chance.choice(("drain", "drain", "warned", "warned", "restart")), chance.choice((0.2, 5.0, 20.0))
        if what == "restart":
            stops.append(Fault(at, what, "operator", number=int(wide.grace_s)))
        else:
            stops.append(Fault(at, what, _node(plan, chance), "", back_s))
    meanwhile = [_meanwhile(plan, chance, stop) for stop in stops if chance.random() < 0.4]
    return _with_faults(plan, [*stops, *meanwhile])


def _meanwhile(plan: Plan, chance: random.Random, stop: Fault) -> Fault:
    """A fault while workers agree on a stop or save their state."""
    at = stop.at + chance.choice((0.1, 1.0, 3.0)) * chance.random()
    what = chance.choice(("cut", "cut", "fail", "kill", "pause", "hang", "daemon-kill", "daemon-kill"))
    node = stop.who if stop.what != "restart" and chance.random() < 0.6 else _node(plan, chance)
    daemon, for_s = f"d{chance.randrange(plan.daemons)}", chance.choice((0.2, 3.0, 9.0, 35.0))
    if what == "daemon-kill":
        return Fault(at, what, daemon, "", for_s)
    return Fault(at, what, node, daemon if what == "cut" else "", for_s, int(what == "fail"))


def _full(plan: Plan, chance: random.Random) -> Plan:
    """Etcd stores nothing for a while, but its leases work, so the leader stays. Something happens meanwhile."""
    at, for_s = _at(chance, 30, 0.5), chance.choice((2.0, 8.0, 20.0)) * (0.5 + chance.random())
    what = chance.choice(("fail", "restart", "join", "kill"))
    who = {"restart": "operator", "join": f"{plan.names}{plan.nodes}"}.get(what, _node(plan, chance))
    meanwhile = Fault(at + for_s * chance.random(), what, who, "", 0.2 if what == "kill" else 0.0, int(what == "fail"))
    return _with_faults(plan, [Fault(at, "etcd-full", "etcd", "", for_s), meanwhile])


def _with_leases(plan: Plan) -> Plan:
    """Workers end with their lease."""
    clocks = tuple((ahead_s, _steady(rate)) for ahead_s, rate in plan.clocks)
    return replace(plan, clocks=clocks, wide=replace(plan.wide, stop=True))


def _steady(rate: float) -> float:
    return 1.0 + max(-DRIFT, min(DRIFT, (rate - 1.0) / 10))


def _large(plan: Plan, chance: random.Random) -> Plan:
    """More nodes than a small job has. The run is short, because it takes as long as some dozens of others."""
    more = chance.choice(LARGE) - plan.nodes
    clocks, split = plan.clocks, plan.nodes
    new = tuple((chance.uniform(0.0, 1e5), 1.0) for _ in range(more))
    return replace(
        plan,
        nodes=plan.nodes + more,
        size=f"{plan.nodes + more - 3}:{plan.nodes + more}",
        slots=1,
        arrivals_s=plan.arrivals_s + tuple(chance.random() for _ in range(more)),
        clocks=(*clocks[:split], *new, *clocks[split:]),
        work_s=3.0,
        faults=plan.faults[:2],
    )


def _beside(plan: Plan, chance: random.Random) -> Plan:
    """Another, unrelated job. A fault of one must not affect the other."""
    other = plans.plan(chance.randrange(10**9), plan.mode)
    names = {f"n{i}": f"m{i}" for i in range(9)}
    of_nodes = [f for f in other.faults if f.who in names and not f.other.startswith(("d", "e"))]
    return replace(
        other,
        seed=plan.seed,
        daemons=plan.daemons,
        members=plan.members,
        delay_s=plan.delay_s,
        loss=plan.loss,
        run_id="beside",
        names="m",
        arrivals_s=tuple(at + 0.5 for at in other.arrivals_s),
        faults=tuple(replace(f, who=names[f.who], other=names.get(f.other, f.other)) for f in of_nodes),
    )


# ------------------------------------------------------------------------------------------------------- stories

Story: TypeAlias = Callable[[Plan, random.Random], Plan]


def _with_faults(plan: Plan, more: list[Fault]) -> Plan:
    return replace(plan, faults=tuple(sorted((*plan.faults, *more), key=lambda fault: fault.at)))


def _at(chance: random.Random, until: float, first: float = 5.0) -> float:
    return chance.uniform(first, until)


def _node(plan: Plan, chance: random.Random) -> str:
    return f"n{chance.randrange(plan.nodes)}"


def _away(plan: Plan, node: str, at: float, for_s: float) -> list[Fault]:
    """A node receives nothing from any daemon for a while. Its workers train on."""
    return [Fault(at, "cut", node, f"d{i}", for_s) for i in range(plan.daemons)]


def _room_for(plan: Plan, more: int) -> Plan:
    return replace(plan, size=f"{plan.min_nodes}:{plan.nodes + more}")


def _newcomer(plan: Plan, chance: random.Random) -> Plan:
    """All nodes are away for longer than a lease, and another launcher arrives meanwhile."""
    at, away_s = _at(chance, 15), chance.uniform(6.0, 14.0)
    kind = chance.choice(("same", "same", "same", "name", "token", "options"))
    faults = [f for i in range(plan.nodes) for f in _away(plan, f"n{i}", at, away_s)]
    comes_at = at + chance.uniform(3.0, away_s)
    return _with_faults(_room_for(plan, 1), [*faults, Fault(comes_at, "newcomer", "x0", kind)])


def _stranger(plan: Plan, chance: random.Random) -> Plan:
    """A launcher with another token or other options arrives."""
    kind = chance.choice(("same", "name", "token", "options"))
    return _with_faults(_room_for(plan, 1), [Fault(_at(chance, 38, 0.5), "newcomer", "x0", kind)])


def _again(plan: Plan, chance: random.Random) -> Plan:
    """All launchers die and are started again: by the same submission, or as another attempt of it."""
    at, for_s = _at(chance, 25), chance.uniform(0.5, 9.0)
    what = chance.choice(("kill", "kill", "requeue"))
    if what == "requeue":
        return _with_faults(plan, [Fault(at, what, "job", "", for_s)])
    kills = [Fault(at + chance.random(), what, f"n{i}", "", for_s + chance.random()) for i in range(plan.nodes)]
    return _with_faults(plan, kills)


def _stale(plan: Plan, chance: random.Random) -> Plan:
    """A node trains alone, and is away for more than a minute. Meanwhile its daemon forgets the job, and others
    arrive."""
    at, away_s = _at(chance, 12, 8.0), chance.uniform(62.0, 80.0)
    more = max(1, plan.nodes - 1)
    plan = replace(
        plan,
        nodes=1 + more,
        size=f"1:{1 + more}",
        arrivals_s=(0.0, *(at + chance.uniform(1.0, 6.0) for _ in range(more))),
        clocks=(*((0.0, 1.0) for _ in range(1 + more)), *plan.clocks[-plan.daemons :]),
    )
    faults = _away(plan, "n0", at, away_s)
    faults += [Fault(at + 0.5, "daemon-kill", f"d{i}", "", 0.2) for i in range(plan.daemons)]
    return _long(replace(plan, faults=tuple(faults)), chance)


def _straggler(plan: Plan, chance: random.Random) -> Plan:
    """The node of the first round continues alone for a while, and so do the others, in a later round. Then a daemon
    that knows neither round receives a report of the first, and one of the others much later."""
    plan = replace(
        plan, nodes=2, size="1:3", arrivals_s=(0.0, 8.0), clocks=(*plan.clocks[:1], *plan.clocks[-plan.daemons - 1 :])
    )
    at, away_s = _at(chance, 12, 11.0), chance.uniform(66.0, 72.0)
    newcomer = Fault(at + 0.1, "newcomer", "x0", "same")
    first = _away(plan, "n0", at, 14.0)
    after = at + 13.5
    faults = [newcomer, *first, *_away(plan, "n1", after, away_s), *_away(plan, "x0", after, away_s + 30.0)]
    faults += [Fault(after + 0.2, "daemon-kill", f"d{i}", "", 0.2) for i in range(plan.daemons)]
    return _long(replace(plan, faults=tuple(faults)), chance)


def _unreachable(plan: Plan, chance: random.Random) -> Plan:
    """A node that has not reached its peers for days, and still does not."""
    node, peer = chance.sample([f"n{i}" for i in range(max(2, plan.nodes))], 2)
    until = chance.uniform(20.0, 38.0)
    faults = [Fault(0.2, "unreachable", node, peer, until), Fault(0.3, "aged", node, "", until)]
    return _with_faults(plan, faults)


def _long(plan: Plan, chance: random.Random) -> Plan:
    """A sequence in which something returns after more than a minute."""
    return replace(plan, work_s=chance.uniform(110.0, 150.0), wide=replace(plan.wide, quiet_at_s=110.0))


STORIES: dict[str, Story] = {
    "newcomer": _newcomer,
    "stranger": _stranger,
    "again": _again,
    "stale": _stale,
    "straggler": _straggler,
    "unreachable": _unreachable,
}
FORGETFUL = ("stale", "straggler")  # these need a daemon that forgets
