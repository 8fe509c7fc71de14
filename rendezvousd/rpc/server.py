"""The gRPC server: its services, and the options that thousands of streams need."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import grpc

from rendezvousd.common.calls import OPERATOR, RENDEZVOUS
from rendezvousd.core.settings import Limits
from rendezvousd.engine.node_leases import PING_TIMEOUT_S
from rendezvousd.rpc.daemon_info import DaemonInfoService
from rendezvousd.rpc.events import EventStreams
from rendezvousd.rpc.join import RendezvousStreams
from rendezvousd.rpc.logs import LogCalls
from rendezvousd.rpc.operator import OperatorService
from rendezvousd.rpc.profiles import ProfileCalls
from rendezvousd.v1 import rendezvous_pb2 as pb

# A connection without a call is closed after this time, so that connections of strangers do not stay. Our own clients
# close theirs earlier (rdzv/net/channels.py), because gRPC may print a line when the server does.
IDLE_MS = 120_000


def server_options(limits: Limits, connections: int) -> list[tuple[str, int]]:
    """Return the channel arguments of the server, which accepts this number of connections.

    Keepalive: the server pings a quiet connection every 5 s, and the peer has 3 s to answer. Without ping_timeout, a
    frozen peer is noticed only after a minute. Clients may ping every second. max_pending_requests: with more than
    about 1,000 streams that are not accepted yet, the C core would reject streams at random.
    """
    pending = 2 * limits.nodes_per_job
    return [
        ("grpc.keepalive_time_ms", 5000),
        ("grpc.keepalive_timeout_ms", round(PING_TIMEOUT_S * 1000)),
        ("grpc.http2.ping_timeout_ms", round(PING_TIMEOUT_S * 1000)),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.http2.min_ping_interval_without_data_ms", 1000),
        ("grpc.http2.min_recv_ping_interval_without_data_ms", 1000),
        ("grpc.max_concurrent_streams", limits.calls_per_connection),
        ("grpc.http.overload_protection", 1),  # cancelled calls count until they have been released
        ("grpc.max_connection_idle_ms", IDLE_MS),
        ("grpc.max_allowed_incoming_connections", connections),
        ("grpc.server.max_pending_requests", pending),
        ("grpc.server.max_pending_requests_hard_limit", pending),
        ("grpc.max_receive_message_length", limits.message_bytes),
        ("grpc.max_send_message_length", -1),
        ("grpc.so_reuseport", 0),  # a second daemon on the same port is a mistake, not load balancing
    ]


def handlers(
    streams: RendezvousStreams,
    operator: OperatorService,
    about: DaemonInfoService,
    events: EventStreams,
    claim_report: Callable[..., Awaitable[pb.ClaimReportReply]],
    logs: LogCalls,
    profiles: ProfileCalls,
) -> tuple[grpc.GenericRpcHandler, ...]:
    """Return the Rendezvous and Operator services. Join moves raw bytes, and views are sent as bytes."""

    def unary(method: Callable[..., Awaitable[Any]], request: Any, reply: Any = None) -> grpc.RpcMethodHandler:
        serializer = None if reply is None else reply.SerializeToString
        return grpc.unary_unary_rpc_method_handler(method, request.FromString, serializer)

    rendezvous = {
        "Join": grpc.stream_stream_rpc_method_handler(streams.join),
        "Leave": unary(operator.leave, pb.LeaveRequest, pb.LeaveReply),
        "GetDaemon": unary(about.get_daemon, pb.GetDaemonRequest, pb.DaemonView),
        "ClaimReport": unary(claim_report, pb.ClaimReportRequest, pb.ClaimReportReply),
        "SendLogs": unary(logs.send_logs, pb.SendLogsRequest, pb.SendLogsReply),
        "SendProfile": unary(profiles.send_profile, pb.SendProfileRequest, pb.SendProfileReply),
    }
    operators = {
        "RemoveNode": unary(operator.remove_node, pb.RemoveNodeRequest, pb.RemoveNodeReply),
        "Restart": unary(operator.restart, pb.RestartRequest, pb.RestartReply),
        "Save": unary(operator.save, pb.SaveRequest, pb.SaveReply),
        "Close": unary(operator.close, pb.CloseRequest, pb.CloseReply),
        "SetOptions": unary(operator.set_options, pb.SetOptionsRequest, pb.SetOptionsReply),
        "Cordon": unary(operator.cordon, pb.CordonRequest, pb.CordonReply),
        "GetStartups": unary(operator.get_startups, pb.GetJobRequest, pb.GetStartupsReply),
        "GetStacks": unary(operator.get_stacks, pb.GetStacksRequest, pb.GetStacksReply),
        "GetLogs": unary(logs.get_logs, pb.GetLogsRequest, pb.GetLogsReply),
        "GetProfile": unary(profiles.get_profile, pb.GetProfileRequest, pb.GetProfileReply),
        "GetJob": unary(operator.get_job, pb.GetJobRequest),
        "ListJobs": unary(operator.list_jobs, pb.ListJobsRequest),
        "GetAccounts": unary(operator.get_accounts, pb.GetAccountsRequest, pb.GetAccountsReply),
        "WatchJob": grpc.unary_stream_rpc_method_handler(operator.watch_job, pb.GetJobRequest.FromString),
        "WatchEvents": grpc.unary_stream_rpc_method_handler(
            events.watch_events, pb.WatchEventsRequest.FromString, pb.JobEvent.SerializeToString
        ),
    }
    return (
        grpc.method_handlers_generic_handler(RENDEZVOUS, rendezvous),
        grpc.method_handlers_generic_handler(OPERATOR, operators),
    )
