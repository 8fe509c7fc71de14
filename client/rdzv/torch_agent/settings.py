"""The settings of one node, from torch's RendezvousParameters, our own keys, and the launcher's configuration."""

from __future__ import annotations

import logging
import os
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import rdzv
from rdzv.net import credentials
from rdzv.net.address import given_address_problem
from rdzv.net.arbiters import Place, parse_place
from rdzv.net.endpoints import Endpoint
from rdzv.net.interfaces import host_address
from rdzv.net.node_name import host_name
from rdzv.net.own_certificate import certificate_warnings
from rdzv.node.agent import messages
from rdzv.node.cli.rdzv_conf import (
    DEFAULT_JOIN_S,
    NAME_MAX_BYTES,
    RdzvConf,
    parse_rdzv_conf,
    scheduler_job,
    scheduler_submission,
)
from rdzv.node.connection.convert import Identity
from rdzv.node.hosting.host_rule import CannotHost, HostRule
from rdzv.node.hosting.hosting import HostPlan
from rdzv.node.hosting.loopback import opens
from rdzv.node.hosting.meeting import meet
from rdzv.node.hosting.moving import Meeting
from rdzv.node.hosting.own_daemon import NotServing
from rendezvousd.v1 import rendezvous_pb2 as pb

log = logging.getLogger("rdzv.torchrun")

NO_RUN_IDS = ("", "none")  # torchrun's values if none is given
SHUTDOWN_TIMEOUT_S = 30.0  # torch's time from SIGTERM to SIGKILL
MONITOR_INTERVAL_S = 0.1  # torch's default
LAUNCH_CONFIG_TIMEOUT = 900  # torch's LaunchConfig always sets "timeout" to this
# Keys of --rdzv-conf that only this backend has, for values that torch's launcher does not pass on.
SLOTS, MAX_RESTARTS, ROLE = "slots", "max_restarts", "role"


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Durations are in seconds."""

    endpoints: tuple[Endpoint, ...]  # empty: see `meeting`
    identity: Identity
    conf: RdzvConf
    local_addr: str | None
    stop_grace_s: float  # from the request to stop until the workers are killed
    join_timeout_s: float
    host: HostPlan | None  # when this node hosts the daemon; None: never
    meeting: Meeting | None = None  # if the daemon moves

    @property
    def place(self) -> Place:
        """Return where the daemon is found."""
        return self.endpoints if self.meeting is None else self.meeting.arbiter

    @property
    def slots(self) -> int:
        """Return the number of workers on this node, as reported to the daemon."""
        return self.identity.spec.slots

    @property
    def role(self) -> str:
        return self.identity.spec.role


def settings(params: Any, config: Any | None, entry_digest: bytes = b"") -> Settings:
    """Parse torch's RendezvousParameters. `config` is the LaunchConfig behind them, if known. `entry_digest` identifies
    the script and its arguments. Raises ValueError with a text for users.

    A key of --rdzv-conf overrides the LaunchConfig. The defaults are one worker, no restart, and the role "default".
    """
    own, conf = _split(params.config)
    credentials.use(conf.credentials)
    for warning in certificate_warnings(conf.credentials, os.environ):
        log.warning("rendezvousd: %s", warning)
    for note in conf.notes:
        log.warning("rendezvousd: --rdzv-conf: %s", note)
    if conf.daemon_loss_timeout_s is not None:
        log.warning(
            "rendezvousd: --rdzv-conf: daemon_loss_timeout has no effect: torch's agent does not watch the daemon"
        )
    if os.environ.get("TORCH_DISABLE_SHARE_RDZV_TCP_STORE") == "1":
        log.warning("rendezvousd: TORCH_DISABLE_SHARE_RDZV_TCP_STORE has no effect: every round has its own store")
    slots = own.get(SLOTS, getattr(config, "nproc_per_node", 1))
    max_restarts = own.get(MAX_RESTARTS, getattr(config, "max_restarts", 0))
    grace_s = _seconds(config, "shutdown_timeout", SHUTDOWN_TIMEOUT_S)
    grace_s += _seconds(config, "monitor_interval", MONITOR_INTERVAL_S)  # the agent only checks for a stop this often
    run_id = _run_id(params.run_id)
    spec = pb.Spec(
        min_nodes=params.min_nodes,
        max_nodes=params.max_nodes,
        max_restarts=_whole(MAX_RESTARTS, max_restarts, 0),
        slots=_whole(SLOTS, slots, 1),
        role=str(own.get(ROLE, getattr(config, "role", "default"))),
        topology=conf.topology,
        stop_grace_ms=round(grace_s * 1000),
        grow=pb.Grow.Value(f"GROW_{conf.grow.upper()}"),
        timeouts=pb.Timeouts(**conf.timeouts()),
        entry_digest=entry_digest,
        host=os.uname().nodename,
        version=rdzv.__version__,
        options=["--rdzv-conf=grow=polite"] if conf.grow == "polite" else [],
    )
    place = _place(params.endpoint)
    endpoints = place if isinstance(place, tuple) else ()
    if not endpoints and not run_id:
        raise ValueError(f"many jobs may meet at {place}: name this one with --rdzv-id, the same on all of its nodes")
    node_name = conf.node_name or host_name(run_id or str(endpoints[0]))
    local_addr = _local_addr(params.local_addr, endpoints if params.max_nodes > 1 else ())
    meeting = None
    if not isinstance(place, tuple):
        try:
            meeting = meet(
                place,
                conf,
                run_id=run_id,
                node_name=node_name,
                max_nodes=params.max_nodes,
                local_addr=local_addr,
                may_host=conf.is_host is not False,
            )
        except (CannotHost, NotServing) as error:
            raise ValueError(str(error)) from None
        for text in meeting.warnings:
            log.warning("rendezvousd: %s", text)
    is_open = conf.is_host is not False and params.max_nodes > 1 and opens(endpoints, local_addr, os.environ)
    if is_open:
        local_addr = local_addr or host_address() or None
    return Settings(
        endpoints=endpoints,
        identity=Identity(
            run_id=run_id,
            node_uid=uuid.uuid4().hex,
            node_name=node_name,
            submission=conf.submission or scheduler_submission(os.environ),
            exclusive=conf.submission is not None or params.run_id in NO_RUN_IDS,
            spec=spec,
        ),
        conf=conf,
        local_addr=local_addr if meeting is None else meeting.address,
        meeting=meeting,
        stop_grace_s=grace_s,
        join_timeout_s=conf.join_s or DEFAULT_JOIN_S,
        host=_host_plan(endpoints, conf, run_id, node_name, one_node=params.max_nodes == 1, is_open=is_open),
    )


def _host_plan(
    endpoints: tuple[Endpoint, ...], conf: RdzvConf, run_id: str, node_name: str, *, one_node: bool, is_open: bool
) -> HostPlan | None:
    if conf.is_host is False or not endpoints:
        return None
    rank = os.environ.get("PET_NODE_RANK", "")  # torchrun does not pass --node-rank on
    rule = HostRule(
        when="always" if conf.is_host else "auto",
        endpoints=endpoints,
        node_rank=int(rank) if rank.isdecimal() else None,
        is_master_addr=False,
        one_node=one_node,
        is_open=is_open,
    )
    return HostPlan(rule=rule, run_id=run_id, node_name=node_name)


def _split(config: Mapping[str, Any]) -> tuple[dict[str, Any], RdzvConf]:
    """Return this backend's own keys, and the keys that rdzvrun has too."""
    given = {key: value for key, value in config.items() if value is not None}
    if given.get("timeout") == LAUNCH_CONFIG_TIMEOUT:  # a number; the command line would give a text
        del given["timeout"]
    own = {key: given.pop(key) for key in (SLOTS, MAX_RESTARTS, ROLE) if key in given}
    for key, value in given.items():
        if "," in str(value):
            raise ValueError(f"{key}={value}: a comma cannot be part of a value")
    try:
        return own, parse_rdzv_conf(",".join(f"{key}={value}" for key, value in given.items()))
    except ValueError as error:
        raise ValueError(f"--rdzv-conf: {error}") from None


def _place(text: str) -> Place:
    if not (text or "").strip():
        raise ValueError("--rdzv-backend=rendezvousd needs the address of rendezvousd: --rdzv-endpoint=HOST[:PORT]")
    try:
        return parse_place(text)
    except ValueError as error:
        raise ValueError(f"--rdzv-endpoint: {error}") from None


def _local_addr(given: str | None, peers_at: tuple[Endpoint, ...]) -> str | None:
    """Return the given address of this host, if other nodes may be able to reach it. Blocks."""
    if given and (problem := given_address_problem(given, peers_at)):
        log.warning("rendezvousd: %s", messages.given_address(problem))
        return None
    return given


def _run_id(text: str) -> str:
    text = scheduler_job(os.environ) if text in NO_RUN_IDS else text
    if len(text.encode("utf-8", "surrogatepass")) > NAME_MAX_BYTES:
        raise ValueError(f"--rdzv-id={text}: expected at most {NAME_MAX_BYTES} bytes")
    return text


def _whole(key: str, value: Any, least: int) -> int:
    try:
        number = int(value)
    except (TypeError, ValueError):
        number = least - 1
    if number < least:
        raise ValueError(f"--rdzv-conf: {key}={value}: expected a whole number of at least {least}")
    return number


def _seconds(config: Any | None, name: str, default: float) -> float:
    value = getattr(config, name, None)  # torch before 2.10 has no shutdown_timeout
    return default if value is None else float(value)
