"""The plan of a run, drawn from its seed before the run begins: a cluster, and a list of faults."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Literal

Mode = Literal["safety", "liveness"]

FAULTS_FROM_S = 0.2
QUIET_AT_S = 40.0  # no fault begins after this in a run that must come to an end
SAFETY_S = 60.0  # the length of a run in which faults may happen until its end
# A job ends within this time after its last fault. It includes a recovery window, graces, a pause, a growth delay and
# the join timeout of latecomers, each once or twice, and the work.
HEALED_S = 400.0


@dataclass(frozen=True)
class Fault:
    """One fault. `who` is a machine. The meaning of the other fields depends on the kind."""

    at: float
    what: str
    who: str
    other: str = ""
    for_s: float = 0.0
    number: int = 0

    def __str__(self) -> str:
        other = f" {self.other}" if self.other else ""
        lasts = f" for {self.for_s:.2f} s" if self.for_s else ""
        number = f" ({self.number})" if self.number else ""
        return f"{self.at:6.2f} s: {self.what} {self.who}{other}{number}{lasts}"


@dataclass(frozen=True)
class Shape:
    """The properties of a job on GPUs."""

    multiple: int
    segment: int  # 0: no segments
    racks: str  # one letter for each planned node, repeated for further ones
    has_labels: bool  # otherwise the racks are NVLink domains


@dataclass(frozen=True)
class Wide:
    """The properties of a run beyond one uniform job on default daemons and a default etcd."""

    token: str = "s"  # of the job's submission; empty: none
    scheduled: bool = False  # the token is set by a scheduler and not by a user, so it separates no nodes
    stop: bool = False  # --on-daemon-loss=stop
    beside: Plan | None = None  # another job of the same daemons
    settles_s: tuple[float, ...] = ()  # --last-call-timeout of each daemon, where they differ
    small_max: int = 0  # jobs with more nodes are treated as large ones; 0: the default
    operations_max: int = 0  # in one transaction of etcd, which then accepts only small requests; 0: the default
    compacts: bool = False  # etcd compacts its history every few seconds
    calls: bool = False  # workers call the job's store
    asks: bool = False  # workers call should_stop()
    grace_s: float = 0.0  # for agreed stops; 0: none is wanted
    quiet_at_s: float = QUIET_AT_S
    hosted: bool = False  # the launcher of the first node hosts the daemon
    survive: float = 0.0  # the share of nodes with --recovery=inprocess
    late_seats: bool = False  # most of these have --late-seats too
    opaque: bool = False  # survivors fail at once, and with errors that no launcher recognises
    rescue: float = 0.0  # the share of nodes with --rescue
    shape: Shape | None = None
    services: int = 0  # the nodes of a service that each round needs
    service_arrivals_s: tuple[float, ...] = ()  # of these and of spares
    load_s: float | None = None  # until a service passes its check; None: it has none
    is_stuck_at_first: bool = False  # no service of the first round ever does
    is_calm: bool = False  # see calm.py
    is_parted: bool = False  # see one_round.py
    join_s: float = 60.0
    lease_s: float = 0.0  # that the user has set; 0: none
    reports_steps: bool = True
    story: str = ""  # the sequence that was added to the faults


@dataclass(frozen=True)
class Plan:
    seed: int
    mode: Mode
    nodes: int
    size: str  # --nnodes
    slots: int
    max_restarts: int
    grow: str
    daemons: int
    members: int  # of etcd; 0: the daemon keeps its jobs in memory
    work_s: float
    grace_s: float
    stubborn: float  # the share of workers that do not end before the grace is over
    delay_s: float
    loss: float
    arrivals_s: tuple[float, ...]
    clocks: tuple[tuple[float, float], ...]  # of the nodes, then of the daemons: seconds ahead, and rate
    faults: tuple[Fault, ...]
    run_id: str = "job"
    names: str = "n"  # the prefix of its nodes' names
    wide: Wide = Wide()

    @property
    def min_nodes(self) -> int:
        return int(self.size.partition(":")[0])

    @property
    def gentle(self) -> bool:
        """Return whether nothing delays the news of a node's death."""
        return self.loss == 0 and all(fault.what in GENTLE for fault in self.faults)

    @property
    def punctual(self) -> bool:
        """Return whether reports arrive in time unless a node, or a whole path, has a fault."""
        return self.loss == 0 and not any(
            fault.what in ("slow", "slow-reader", "etcd-late", "etcd-leaderless") for fault in self.faults
        )

    @property
    def harsh(self) -> bool:
        """Return whether a node may be too late with its offer."""
        return any(
            fault.what in ("slow", "slow-reader", "pause", "unreachable", "part", *CALM) for fault in self.faults
        )

    # Both jobs share the daemons and etcd, so a fault of these affects both.

    @property
    def all_gentle(self) -> bool:
        return self.gentle and (self.wide.beside is None or self.wide.beside.gentle)

    @property
    def all_punctual(self) -> bool:
        return self.punctual and (self.wide.beside is None or self.wide.beside.punctual)

    @property
    def any_harsh(self) -> bool:
        return self.harsh or (self.wide.beside is not None and self.wide.beside.harsh)

    @property
    def lasts_s(self) -> float:
        """Return the greatest length of a run."""
        if self.mode == "liveness":
            return self.wide.quiet_at_s + HEALED_S
        return SAFETY_S + self.wide.quiet_at_s - QUIET_AT_S

    def __str__(self) -> str:
        keeps = f"{self.daemons} daemons on etcd ({self.members})" if self.members else "a daemon with its memory"
        return (
            f"seed {self.seed}, {self.mode}: {self.nodes} nodes of {self.slots}, --nnodes={self.size}, "
            f"--max-restarts={self.max_restarts}, grow={self.grow}, {keeps}, {self.work_s:.0f} s of work, "
            f"delay {self.delay_s * 1000:.0f} ms, loss {self.loss:.0%}{self._more()}"
        )

    def _more(self) -> str:
        wide, usual = self.wide, Wide()
        parts = [
            f"; {name}: {what}"
            for name in wide.__dataclass_fields__
            if (what := getattr(wide, name)) != getattr(usual, name)
        ]
        return "".join(parts)


KINDS = (
    *("kill", "kill", "power", "leave", "join", "stores", "pause", "slow"),
    *("fail", "fail", "hang", "early"),
    *("cut", "cut", "one-way", "reset", "unreachable"),
    *("daemon-kill", "daemon-kill", "daemon-power", "daemon-end", "daemon-pause", "daemon-pause"),
    *("daemon-slow", "daemon-cut"),
    *("restart", "close", "remove"),
)
OF_ETCD = ("etcd-late", "etcd-leaderless", "etcd-alone", "etcd-cut") * 2
CALM = ("link", "deaf", "freeze", "suspend", "starve")
GENTLE = (
    "kill",
    "power",
    "fail",
    "leave",
    "remove",
    "restart",
    "stores",
    "drain",
    "warned",
    "gpu",
    "host-kill",
    "host-power",
)


def plan(seed: int, mode: Mode | None = None) -> Plan:
    """Return the plan of a seed. Without a mode, the seed also chooses the mode."""
    chance = random.Random(f"plan {seed}")
    drawn: Mode = chance.choice(("safety", "liveness"))
    mode = mode or drawn
    nodes = chance.choice((1, 2, 2, 3, 3, 4))
    low = chance.randint(max(1, nodes - 2), nodes)
    high = chance.choice((low, nodes, nodes, nodes + 1)) if low < nodes else chance.choice((nodes, nodes + 1))
    members = chance.choice((0, 0, 0, 1, 3))
    daemons = chance.choice((2, 2, 3)) if members else 1
    drift = 0.01 if not members else 5e-5  # an election requires clocks that run at about the same rate
    return Plan(
        seed=seed,
        mode=mode,
        nodes=nodes,
        size=str(low) if low == high else f"{low}:{high}",
        slots=chance.choice((1, 1, 2)),
        max_restarts=chance.choice((0, 1, 3, 10)),
        grow=chance.choice(("quiet", "quiet", "now", "never")),
        daemons=daemons,
        members=members,
        work_s=chance.uniform(5.0, 40.0),
        grace_s=chance.choice((1.0, 3.0, 8.0)),
        stubborn=chance.choice((0.0, 0.1, 0.1, 0.8)),
        delay_s=chance.choice((0.001, 0.001, 0.01, 0.05, 0.15)),
        loss=chance.choice((0.0, 0.0, 0.0, 0.01)),
        arrivals_s=tuple(chance.choice((0.0, 1.0, 1.0, 8.0)) * chance.random() for _ in range(nodes)),
        clocks=tuple(
            (chance.uniform(0.0, 1e5), 1.0 + chance.uniform(-1, 1) * (0.01 if i < nodes else drift))
            for i in range(nodes + daemons)
        ),
        faults=faults(chance, mode, nodes, daemons, members),
    )


def faults(chance: random.Random, mode: Mode, nodes: int, daemons: int, members: int) -> tuple[Fault, ...]:
    """Choose the kinds of faults that are frequent with this seed. Others never happen."""
    kinds = KINDS + OF_ETCD if members else KINDS
    taste = chance.sample(kinds, chance.randint(1, 6))
    until = QUIET_AT_S if mode == "liveness" else SAFETY_S
    count = chance.choice((0, 1, 2, 3, 4, 6, 10))
    found: list[Fault] = []
    for _ in range(count):
        at = _moment(chance, found, until)
        found.append(_fault(chance, chance.choice(taste), at, nodes, daemons, members))
    return tuple(sorted(found, key=lambda fault: fault.at))


def _moment(chance: random.Random, found: list[Fault], until: float) -> float:
    """Return any time, or one soon after another fault began or ended, because rare errors happen then."""
    if not found or chance.random() < 0.4:
        return chance.uniform(FAULTS_FROM_S, chance.choice((5.0, 12.0, until)))
    last = chance.choice(found)
    after = last.at + chance.choice((0.0, last.for_s)) + chance.choice((0.1, 1.0, 5.0)) * chance.random()
    return min(after, until)


def _fault(chance: random.Random, what: str, at: float, nodes: int, daemons: int, members: int) -> Fault:
    node, daemon = f"n{chance.randrange(nodes)}", f"d{chance.randrange(daemons)}"
    peer = f"n{chance.randrange(nodes)}"
    back_s = chance.choice((0.2, 2.0, 8.0, 20.0)) * (0.5 + chance.random())
    number = chance.choice((1, 1, 3, 139))
    choices = {
        "cut": Fault(at, what, node, daemon, back_s),
        "one-way": Fault(at, what, node, daemon, back_s, chance.randrange(2)),
        "reset": Fault(at, what, node, daemon),
        "unreachable": Fault(at, what, node, peer, back_s),
        "etcd-late": Fault(at, what, "etcd", "", back_s / 3),
        "etcd-leaderless": Fault(at, what, "etcd", "", back_s / 3),
        "etcd-alone": Fault(at, what, f"e{chance.randrange(max(1, members))}", "", back_s),
        "etcd-cut": Fault(at, what, daemon, f"e{chance.randrange(max(1, members))}", back_s, chance.randrange(3)),
        "fail": Fault(at, what, node, "", 0.0, number),
        "hang": Fault(at, what, node),
        "early": Fault(at, what, node),
        "stores": Fault(at, what, node),
        "restart": Fault(at, what, "operator"),
        "close": Fault(at, what, "operator"),
        "remove": Fault(at, what, "operator", node),
        "join": Fault(at, what, f"n{nodes + chance.randrange(2)}"),
    }
    return choices.get(what, Fault(at, what, daemon if what.startswith("daemon-") else node, "", back_s))
