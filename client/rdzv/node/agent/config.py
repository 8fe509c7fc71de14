"""The constant settings of a node, in groups by the folder that reads them."""

from __future__ import annotations

from msgspec import Struct

from rendezvousd.common.program import Program


class Config(Struct, frozen=True, kw_only=True):
    """The options of a launcher that its agent needs. A field with the name of one of `Options` gets that value."""

    # The node
    node_uid: str
    endpoints: str  # to print
    node_name: str = ""
    machine: str = ""
    role: str = ""
    run_id: str = ""  # empty: a daemon that serves only one job knows it
    nproc_per_node: int = 1
    self_test: bool = False
    max_restarts: int = 0
    min_nodes: int = 1
    max_nodes: int = 1
    started_nodes: int = 0  # launchers that the scheduler has started with this one; 0: unknown
    watches_work: bool = False  # the launcher gives the facts of work/
    follows_trainers: bool = False  # see rdzv.node.launcher.trainers

    # membership/
    program: Program | None = None  # as at its start; None: no other node's is compared with it
    has_link: bool = False  # see rdzv.node.agent.membership.signs
    daemon_moves: bool = False  # another node takes over if the hosting node is lost
    serves_stores: bool = True  # False: an offer is only a free port
    stop_grace_s: float = 30.0
    join_timeout_s: float = 600.0  # give up after this long without a daemon and without workers
    ends_with_loss: bool = False  # it has asked for no fault tolerance
    has_worker_lease: bool = False  # workers end with their lease (--on-daemon-loss=stop)
    # leave after this long without the daemon, even if workers run; None: never
    daemon_loss_timeout_s: float | None = None
    spare_timeout_s: float | None = None  # a spare leaves after this time; None: never
    exit_barrier_timeout_s: float | None = None  # a node that has succeeded leaves after this time; None: never
    drain_signals: frozenset[int] = frozenset()
    drain_grace_s: float = 300.0
    service: str = ""  # that this node runs; empty: it trains
    has_services: bool = False  # it runs or needs one
    has_ready_check: bool = False  # its service is a server, which must not end
    start_timeout_s: float | None = None

    # failures/
    no_progress_restarts: int = 0  # rounds in a row without a greater step, until the job fails; 0: no limit
    outage_timeout_s: float | None = None  # None: auto
    waits_for_first_failure: bool = False  # see rdzv.node.agent.failures.first_failure
    bad_hosts_file: str = ""
    listing: str = ""  # why that file lists this machine; empty: it does not
    reads_hardware: bool = False  # see rdzv.node.agent.failures.gate
    has_health_command: bool = False
    enforced_checks: frozenset[str] = frozenset()  # the others only warn
    check_limit_s: float = 0.0  # the longest time until a check has a result
    reports_domain: bool = False  # the user has given the node no label

    # inprocess/
    in_process: bool = False  # workers may survive a round (--recovery=inprocess)
    late_seats: bool = False  # see rdzv.node.agent.inprocess.late_seats
    leave_round_s: float = 10.0  # how long they may take to leave it
    never_replaced: bool = False  # the only worker has joined by itself, so the node leaves the job with it

    # rescue/
    rescue: bool = False
    rescue_from: str = ""  # a path
    rescue_from_bucket: str = ""
    lineage: str = ""  # see Work in rendezvous.proto
    continues: bool = False  # the same
    earlier_trainings: tuple[str, ...] = ()  # of its lineage. A round may form after the first report, which has them
    snapshot_nodes: int = 0  # the only number that can load the snapshot of an earlier job; 0: any

    # work/, preload/ and console/
    on_step_loss: str = "warn"  # "fail": the job ends
    compile_cache: str = ""
    on_event: str = ""
    host_hint: str = ""  # who hosts the daemon, if none answers; to print
