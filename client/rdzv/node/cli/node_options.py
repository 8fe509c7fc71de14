"""The description of a node that rdzvrun and the torchrun backend share.

Each launcher fills in what its user has given, and calls `complete`. The node's Spec, its HostPlan and the Config of
its agent are built from the result alone, so both launchers join and host a job in the same way.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, TypeVar

from rdzv.net.arbiters import Arbiter, Etcd, Folder, Rendezvous
from rdzv.net.credentials import certificate_warnings
from rdzv.net.endpoints import Endpoint
from rdzv.net.node_name import host_name
from rdzv.node.agent.diagnosis.hang_limits import HangLimits
from rdzv.node.cli.arguments import UsageError
from rdzv.node.cli.command import (
    Command,
    EntryPoint,
    describe,
    digest_of,
    scheduler_step,
    timeless_digest,
    working_directory,
)
from rdzv.node.cli.rdzv_conf import TORCH_STORE, RdzvConf
from rdzv.node.schedulers import slurm
from rdzv.node.schedulers.allocation import scheduler_host, scheduler_job, scheduler_submission
from rendezvousd.common.services import Need

SHUTDOWN_TIMEOUT_S = 30.0  # torchrun's


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions:
    """A node as its job and its daemon see it. Durations are in seconds."""

    min_nodes: int = 1
    max_nodes: int = 1
    node_multiple: int = 1
    segment_size: int = 0  # 0: no segments
    dividend: int = 0  # see divided.py
    nproc_per_node: int = 1
    max_restarts: int = 0
    role: str = ""
    node_rank: int | None = None  # preferred group rank in a first round
    node_name: str = ""  # empty: see `with_node_name`
    run_id: str = ""  # empty: a daemon that serves only one job knows it
    rdzv_conf: RdzvConf = field(default_factory=RdzvConf)
    endpoints: tuple[Endpoint, ...] = ()  # of the daemon; empty if standalone, or with an arbiter
    arbiter: Arbiter | None = None  # in which the daemons of the nodes elect their leader
    maybe_etcd: Etcd | None = None  # the arbiter, if an etcd answers at `endpoints`
    etcd_backend: str = ""  # the option that has named one of torch's etcd backends, to print
    host_daemon: Literal["auto", "always", "never"] = "auto"
    is_master_addr: bool = False  # the endpoint was given as the master's address, which is the host of node rank 0
    is_default_endpoint: bool = False  # the user has named no host, so the nodes meet on this one
    master: Endpoint | None = None  # if standalone, where the workers must meet; None: on any free port
    local_addr: str | None = None
    shutdown_timeout_s: float = SHUTDOWN_TIMEOUT_S
    warnings: tuple[str, ...] = ()  # see `notes`

    # The daemon must know of these, but torch's agent cannot offer them.
    on_daemon_loss: Literal["continue", "stop"] = "continue"
    drain_signals: tuple[str, ...] = ()
    hang_limits: HangLimits = field(default_factory=HangLimits)  # how long workers may make no progress
    health_command: str = ""  # the site's own check, for `sh -c`; empty: none
    on_event: str = ""  # for `sh -c`; empty: none
    bad_hosts_file: str = ""
    recovery: Literal["process", "inprocess"] = "process"
    resume_args: tuple[str, ...] = ()  # no part of the command, because they change from round to round
    late_seats: bool = False  # new workers set up while the others train
    outage_timeout_s: float | None = None  # None: auto
    rescue: bool = False  # a survivor of a broken round saves the last finished step
    service: str = ""  # that this node runs; empty: it trains
    ready_command: str = ""  # the check of that service
    needs: tuple[Need, ...] = ()
    hosts: int = 0  # on which `rdzvrun --hosts` starts a launcher; 0: it has not started this one

    # `complete` sets these.
    run_id_given: bool = False  # otherwise the scheduler's job id, or a random id if standalone
    submission: str = ""  # shared by the nodes of one submission; "" if there is none
    machine: str = ""  # the name of this host for its scheduler
    topology: str = ""  # the user's label, or the scheduler's
    command: Command | None = None  # None: unknown, because the workers run a function
    entry_digest: bytes = b""
    entry_words: tuple[str, ...] = ()  # the script with its arguments, which may have secrets

    # rdzvrun sets these when it knows its place; see Spec in rendezvous.proto.
    ends_with_loss: bool = False
    expected_nodes: int = 0

    @property
    def place(self) -> Rendezvous:
        """Return where the daemon is found."""
        return self.arbiter or self.endpoints

    @property
    def has_services(self) -> bool:
        return bool(self.service or self.needs)

    @property
    def has_peers(self) -> bool:
        """Return whether the rounds of this node may have other members."""
        return self.max_nodes > 1 or self.has_services

    @property
    def standalone(self) -> bool:
        """Return whether the daemon runs inside this launcher, for it alone."""
        return not self.place

    @property
    def notes(self) -> tuple[str, ...]:
        """Return one line for each option without effect, or with an unexpected one. Some depend on what answers at the
        endpoint, so a launcher prints them once it knows that."""
        return (*self.warnings, *self._endpoint_notes())

    def _endpoint_notes(self) -> Iterator[str]:
        is_etcd = isinstance(self.arbiter, Etcd)
        if self.etcd_backend and not is_etcd:
            yield f"{self.etcd_backend}: the rendezvousd daemon is used instead"
        for key, value in self.rdzv_conf.torch_store.items():
            if key == "store_type":
                if value != "file" or not isinstance(self.arbiter, Folder):
                    yield f"--rdzv-conf: {key} has no effect: {TORCH_STORE[key]}"
            elif not is_etcd:
                yield f"--rdzv-conf: {key} has no effect: {TORCH_STORE[key]}"
            elif self.maybe_etcd is None:  # otherwise the arbiter was built from these keys
                yield f"--rdzv-conf: {key} has no effect: write etcd://HOST/PREFIX?ca=FILE&cert=FILE&key=FILE"


Described = TypeVar("Described", bound=NodeOptions)


def complete(given: Described, entry: EntryPoint | None, environ: Mapping[str, str]) -> Described:
    """Return the options with all that follows from each other, from the scheduler and from `entry`. None: the workers
    run a function. Raises UsageError."""
    conf = given.rdzv_conf
    min_nodes, max_nodes = _round_sizes(given)
    warnings = [*(f"--rdzv-conf: {note}" for note in conf.notes), *given.warnings]
    warnings += certificate_warnings(conf.credentials, environ)
    if environ.get("TORCH_DISABLE_SHARE_RDZV_TCP_STORE") == "1":
        warnings.append("TORCH_DISABLE_SHARE_RDZV_TCP_STORE has no effect: every round has its own store")
    return replace(
        given,
        min_nodes=min_nodes,
        max_nodes=max_nodes,
        role=given.role or "default",
        run_id=given.run_id or (scheduler_job(environ) if given.place else _random_id()),
        run_id_given=bool(given.run_id),
        host_daemon=given.host_daemon if conf.is_host is None else "always" if conf.is_host else "never",
        submission=conf.submission or scheduler_submission(environ),
        # Slurm's label differs between all nodes, so it cannot name the domain of a segment.
        topology=conf.topology or ("" if given.segment_size else slurm.node_id(environ)),
        machine=scheduler_host(environ),
        command=None if entry is None else _command(given, entry, environ),
        entry_digest=b"" if entry is None else entry.digest(),
        entry_words=() if entry is None else entry.words,
        warnings=tuple(warnings),
    )


def with_node_name(options: Described) -> Described:
    """Name the node after its host unless it has a name. This reserves the name, so call it only at the start."""
    job = options.run_id or str(options.arbiter or options.endpoints[0])
    return replace(options, node_name=options.node_name or host_name(job))


def _round_sizes(given: NodeOptions) -> tuple[int, int]:
    """Return the smallest and the largest size in the given range that a round can have."""
    least, most = given.min_nodes, given.max_nodes
    unit = math.lcm(given.node_multiple, given.segment_size or 1)
    first, last = least + -least % unit, most - most % unit
    if first > last:
        units = {"--node-multiple": given.node_multiple, "--segment-size": given.segment_size}
        options = " and ".join(f"{name}={value}" for name, value in units.items() if value > 1)
        sizes = least if least == most else f"{least}:{most}"
        raise UsageError(f"--nnodes={sizes} holds no multiple of {unit} ({options}); the next one is {first}")
    return first, last


def _command(given: NodeOptions, entry: EntryPoint, environ: Mapping[str, str]) -> Command:
    """Return what this node runs. Other commands may have its run id if that comes from Slurm's allocation or from the
    default endpoint. Nodes with a role or with services are meant to run different commands."""
    is_shared = (given.is_default_endpoint or slurm.is_in_job(environ)) and not given.run_id and not given.role
    is_shared = is_shared and not given.has_services
    follows = given.node_rank and (given.is_default_endpoint or (is_shared and given.is_master_addr))  # node 0's job
    whole_call = slurm.whole_call(environ, given.max_nodes) if is_shared else ()
    command = describe(
        entry.name,
        None if follows else entry.args,
        directory=working_directory(),
        step=scheduler_step(environ) if given.max_nodes > 1 else "",
        shared_run_id=scheduler_job(environ) if is_shared else None,
    )
    if given.max_nodes > 1 and not follows:
        command = replace(command, timeless=timeless_digest(entry.args, time.time()))
    if whole_call:
        step = digest_of(*whole_call)
        command = replace(
            command, whole_step=step, own_run_id=f"{scheduler_job(environ)}-{digest_of(command.own_run_id, step)[:8]}"
        )
    return command


def _random_id() -> str:
    from uuid import uuid4  # only needed here, and slow to import

    return str(uuid4())
