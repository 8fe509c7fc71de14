"""gRPC channels to a daemon: their options."""

from __future__ import annotations

import json

from rdzv.net.address import addresses
from rdzv.net.endpoints import Endpoint
from rendezvousd.common.calls import RENDEZVOUS

Options = tuple[tuple[str, int | str], ...]

# For the environment of a process that connects to a daemon, before it imports grpc. gRPC's own resolver takes only one
# address of a name from /etc/hosts, and then does not find the next leader behind it.
RESOLVER = ("GRPC_DNS_RESOLVER", "native")

CONNECT_S = 3.0  # to connect; a running host answers within a round trip

OPTIONS: Options = (
    ("grpc.enable_http_proxy", 0),  # a web proxy is not for the cluster's own network
    ("grpc.use_local_subchannel_pool", 1),  # separate connections, without the back-off of other channels
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.min_reconnect_backoff_ms", round(CONNECT_S * 1000)),  # gRPC's name for the time that a connect may take
    ("grpc.keepalive_time_ms", 5000),  # notices a dead host within seconds; heartbeats notice a dead daemon
    ("grpc.keepalive_timeout_ms", 3000),
    ("grpc.http2.ping_timeout_ms", 3000),  # otherwise a frozen host is noticed after a minute
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.client_idle_timeout_ms", 30_000),  # before the daemon closes the connection of an idle store
)

# With several addresses gRPC connects to all of them, watches their health, and switches to the leading daemon within
# milliseconds.
_FOLLOW_THE_LEAD = {
    "loadBalancingConfig": [{"round_robin": {}}],
    "healthCheckConfig": {"serviceName": RENDEZVOUS},
}


def options(endpoint: Endpoint) -> Options:
    """Return the channel options for an endpoint. Looks up its name, which may block."""
    if len(addresses(endpoint)) == 1:
        return OPTIONS
    return (*OPTIONS, ("grpc.service_config", json.dumps(_FOLLOW_THE_LEAD)))
