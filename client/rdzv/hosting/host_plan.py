"""What the options say about the host of the daemon."""

from __future__ import annotations

from rdzv.cli.options import Options
from rdzv.hosting.host_rule import HostRule
from rdzv.hosting.hosting import HostPlan

_USUAL_S = 30.0  # the default of last_call_max


def host_plan(options: Options) -> HostPlan | None:
    """Return when this node hosts the daemon. None: never."""
    if options.standalone or options.host_daemon == "never":
        return None
    if options.is_default_endpoint and options.node_rank and options.host_daemon == "auto":
        return None  # the command of node 0 identifies the job
    rule = HostRule(
        when=options.host_daemon,
        endpoints=options.endpoints,
        node_rank=options.node_rank,
        is_master_addr=options.is_master_addr,
        one_node=options.max_nodes == 1,
    )
    return HostPlan(
        rule=rule,
        run_id=options.run_id,
        node_name=options.node_name,
        command=options.command,
        expects_survivors=options.rdzv_conf.last_call_max_s is None or options.rdzv_conf.last_call_max_s >= _USUAL_S,
        shares_port=options.is_master_addr or options.node_rank is not None,  # torchrun's static rendezvous
    )


def host_hint(options: Options) -> str:
    """Return how to get a daemon at the endpoint, for the line of a node that finds none; empty: it has its own."""
    if options.standalone:
        return ""
    host = options.endpoints[0].host
    if options.host_daemon == "never" or len(options.endpoints) > 1:
        return f"start rendezvousd on {host}"
    if options.is_master_addr:
        return "node 0 hosts it when rdzvrun runs there"
    return f"{host} hosts it when rdzvrun or rendezvousd runs there"
