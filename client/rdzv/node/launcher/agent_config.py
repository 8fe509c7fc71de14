"""The settings of the agent, from the options."""

from __future__ import annotations

import signal

from rdzv.net.arbiters import format_place
from rdzv.net.endpoints import Endpoint
from rdzv.node.agent import step as agents
from rdzv.node.cli.options import Options
from rdzv.node.hosting.host_plan import host_hint
from rdzv.node.launcher.health.checks import HealthChecks

JOIN_TIMEOUT_S = 600.0


def agent_config(
    options: Options,
    node_uid: str,
    endpoints: tuple[Endpoint, ...],
    health: HealthChecks,
    *,
    serves_stores: bool,
    never_replaced: bool,
) -> agents.Config:
    """Return the constant settings of a node. A field with the name and the type of an option gets its value."""
    typed = Options.__annotations__.items() & agents.Config.__annotations__.items()
    return agents.Config(
        **{name: getattr(options, name) for name, _ in typed},
        node_uid=node_uid,
        serves_stores=serves_stores,
        endpoints=format_place(options.arbiter or endpoints, ", "),
        daemon_moves=options.arbiter is not None,
        host_hint=host_hint(options),
        stop_grace_s=options.shutdown_timeout_s,
        join_timeout_s=options.rdzv_conf.join_s or JOIN_TIMEOUT_S,
        has_worker_lease=options.on_daemon_loss == "stop",
        daemon_loss_timeout_s=options.rdzv_conf.daemon_loss_timeout_s,
        spare_timeout_s=options.rdzv_conf.spare_timeout_s,
        drain_signals=frozenset(signal.Signals[name] for name in options.drain_signals),
        in_process=options.recovery == "inprocess",
        waits_for_first_failure=options.recovery != "inprocess",  # there, the victims wait for the stop
        leave_round_s=options.inprocess_timeout_s,
        never_replaced=never_replaced,
        reads_hardware=health.reads_hardware,
        has_health_command=bool(options.health.command),
        enforced_checks=options.health.enforced,
        check_limit_s=health.limit_s,
        reports_domain=not options.shape.has_label,
        watches_work=True,
    )
