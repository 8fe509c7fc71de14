"""Describe a node by torch's RendezvousParameters and LaunchConfig, as rdzvrun does by its command line."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from rdzv.net import credentials
from rdzv.net.address import given_address_problem
from rdzv.net.arbiters import parse_place
from rdzv.net.interfaces import host_address
from rdzv.node import messages
from rdzv.node.cli.arguments import GivenText, UsageError
from rdzv.node.cli.command import EntryPoint
from rdzv.node.cli.node_options import SHUTDOWN_TIMEOUT_S, NodeOptions, complete, with_node_name
from rdzv.node.cli.rdzv_conf import RdzvConf, parse_rdzv_conf
from rdzv.node.cli.rendezvous import NO_RUN_ID
from rdzv.node.cli.values import NAME_MAX_BYTES, as_name, quoting
from rdzv.node.hosting.host_plan import needs_host_address
from rdzv.node.hosting.meeting import meet
from rdzv.node.hosting.moving import Meeting
from rendezvousd.common.values import is_whole, whole

log = logging.getLogger("rdzv.torchrun")

MONITOR_INTERVAL_S = 0.1  # torch's default
LAUNCH_CONFIG_TIMEOUT = 900  # torch's LaunchConfig always sets "timeout" to this
# Keys of --rdzv-conf that only this backend has, for values that torch's launcher does not pass on or does not know.
# Each has its field of NodeOptions and its reader, and overrides the field of that name in the LaunchConfig.
OWN_KEYS: dict[str, tuple[str, Callable[[str], Any]]] = {
    "slots": ("nproc_per_node", whole(1)),
    "max_restarts": ("max_restarts", whole(0)),
    "role": ("role", str),
    "node_name": ("node_name", as_name),
    "node_multiple": ("node_multiple", whole(1)),
    "segment_size": ("segment_size", whole(1)),
}


def node_options(params: Any, config: Any | None, entry: EntryPoint | None, environ: Mapping[str, str]) -> NodeOptions:
    """Return the node that torch's RendezvousParameters describe. `config` is the LaunchConfig behind them, and `entry`
    what the workers run, if known. Raises UsageError."""
    own, conf = _split(params.config, config)
    role = own.pop("role", "")
    if not (params.endpoint or "").strip():
        raise UsageError("--rdzv-backend=rendezvousd needs the address of rendezvousd: --rdzv-endpoint=HOST[:PORT]")
    place = GivenText(params.endpoint, "--rdzv-endpoint").read(quoting(parse_place))
    if len(params.run_id.encode("utf-8", "surrogatepass")) > NAME_MAX_BYTES:
        raise UsageError(f"--rdzv-id={params.run_id}: expected at most {NAME_MAX_BYTES} bytes")
    warnings = []
    if conf.daemon_loss_timeout_s is not None:
        warnings.append("--rdzv-conf: daemon_loss_timeout has no effect: torch's agent does not watch the daemon")
    if "segment_size" in own and not conf.topology:
        warnings.append("--rdzv-conf: segment_size without topology: this node has no domain, as NVML is not asked")
    grace_s = _seconds(config, "shutdown_timeout", SHUTDOWN_TIMEOUT_S)
    grace_s += _seconds(config, "monitor_interval", MONITOR_INTERVAL_S)  # the agent only checks for a stop this often
    rank = environ.get("PET_NODE_RANK", "")  # torchrun does not pass --node-rank on
    given = NodeOptions(
        **own,
        min_nodes=params.min_nodes,
        max_nodes=params.max_nodes,
        role="" if role in ("default", "default_role") else role,  # torch sets these if the user gives none
        node_rank=int(rank) if is_whole(rank) else None,
        run_id="" if params.run_id == NO_RUN_ID else params.run_id,
        rdzv_conf=replace(conf, daemon_loss_timeout_s=None),
        endpoints=place if isinstance(place, tuple) else (),
        arbiter=None if isinstance(place, tuple) else place,
        local_addr=params.local_addr or None,
        shutdown_timeout_s=grace_s,
        warnings=tuple(warnings),
    )
    options = complete(given, entry, environ)
    if options.arbiter is not None and not options.run_id:
        raise UsageError(f"many jobs may meet at {place}: name this one with --rdzv-id, the same on all of its nodes")
    return replace(options, role=role or options.role)


def prepare(options: NodeOptions) -> tuple[NodeOptions, Meeting | None]:
    """Return the options with this node's name and address, and how it takes part if the daemon moves. Print the notes.

    This is rdzvrun's `find_meeting` for torch's main thread, which may block. Raises CannotHost and NotServing.
    """
    credentials.use(options.rdzv_conf.credentials)
    options, notes = with_node_name(options), list(options.notes)
    peers_at = options.endpoints if options.max_nodes > 1 else ()
    if options.local_addr and (problem := given_address_problem(options.local_addr, peers_at)):
        notes.append(messages.given_address(problem))
        options = replace(options, local_addr=None)
    meeting = None if options.arbiter is None else meet(options)
    if meeting is not None:
        notes += meeting.warnings
        options = replace(options, local_addr=meeting.address)
    elif needs_host_address(options):
        options = replace(options, local_addr=host_address() or None)
    for note in notes:
        log.warning("rendezvousd: %s", note)
    return options, meeting


def _split(given: Mapping[str, Any], config: Any | None) -> tuple[dict[str, Any], RdzvConf]:
    """Return the fields for this backend's own keys, and the keys that rdzvrun has too."""
    keys = {key: value for key, value in given.items() if value is not None}
    if keys.get("timeout") == LAUNCH_CONFIG_TIMEOUT:  # a number; the command line would give a text
        del keys["timeout"]
    own = {}
    for key, (name, reader) in OWN_KEYS.items():
        if (value := keys.pop(key, getattr(config, name, None))) is not None:
            with contextlib.suppress(TypeError, ValueError):  # programs give numbers of any type
                value = value if reader is str else int(value)
            own[name] = GivenText(str(value), f"--rdzv-conf: {key}").read(reader)
    for key, value in keys.items():
        if "," in str(value):
            raise UsageError(f"{key}={value}: a comma cannot be part of a value")
    conf = GivenText(",".join(f"{key}={value}" for key, value in keys.items()), "--rdzv-conf").read(
        quoting(parse_rdzv_conf)
    )
    return own, conf


def _seconds(config: Any | None, name: str, default: float) -> float:
    value = getattr(config, name, None)  # torch before 2.10 has no shutdown_timeout
    return default if value is None else float(value)
