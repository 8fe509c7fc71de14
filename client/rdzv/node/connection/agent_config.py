"""The settings of the agent, from the options."""

from __future__ import annotations

import signal
from dataclasses import fields

from rdzv.net.arbiters import format_place
from rdzv.net.endpoints import Endpoint
from rdzv.node.agent import step as agents
from rdzv.node.cli.node_options import NodeOptions
from rdzv.node.cli.rdzv_conf import DEFAULT_JOIN_S


def agent_config(options: NodeOptions, node_uid: str, endpoints: tuple[Endpoint, ...]) -> agents.Config:
    """Return the constant settings of a node, for both launchers. rdzvrun then adds what it can do with its workers.

    A field with the name and the type of an option gets its value. `endpoints` has the daemon of a standalone node too.
    """
    typed = {(it.name, it.type) for it in fields(options)} & agents.Config.__annotations__.items()
    conf = options.rdzv_conf
    return agents.Config(
        **{name: getattr(options, name) for name, _ in typed},
        node_uid=node_uid,
        has_services=options.has_services,
        has_ready_check=bool(options.ready_command),
        start_timeout_s=options.hang_limits.start_s,
        endpoints=format_place(options.arbiter or endpoints, ", "),
        daemon_moves=options.arbiter is not None,
        stop_grace_s=options.shutdown_timeout_s,
        join_timeout_s=conf.join_s or DEFAULT_JOIN_S,
        has_worker_lease=options.on_daemon_loss == "stop",
        daemon_loss_timeout_s=conf.daemon_loss_timeout_s,
        spare_timeout_s=conf.spare_timeout_s,
        drain_signals=frozenset(signal.Signals[name] for name in options.drain_signals),
        has_health_command=bool(options.health_command),
        reports_domain=not conf.topology,
    )
