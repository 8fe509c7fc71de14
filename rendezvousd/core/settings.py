"""The daemon's timeouts and limits. Only values: config/ fills them from flags, variables and files.

Durations are in seconds, sizes in bytes. A job may set some durations itself (`Timeouts` in rendezvous.proto). The
values here are then the defaults.
"""

from __future__ import annotations

from msgspec import Struct


class Timing(Struct, frozen=True, kw_only=True):
    """Durations in seconds, and counts that belong to them."""

    # Time between two reports of a node. One core can answer 1,000 nodes at 1 s. With more nodes the interval is
    # longer.
    heartbeat_s: float = 1.0
    # A node is silent after this many missing heartbeats. Five intervals survive a lost packet with its retransmission,
    # and a garbage collection of some seconds. With any other value, the node is lost then (see failures.silence).
    lease_intervals: float = 5
    # Time that a node has to reconnect when its stream broke, plus 5 round trips. A reconnect takes milliseconds. A
    # killed launcher never returns, and its peers wait only for this.
    grace_s: float = 1.0
    # Last call: once min_nodes are there, a first round waits this long after the last arrival. Nodes of one submission
    # start within a second or two of each other.
    last_call_s: float = 3.0
    # The longest last call, however slowly nodes arrive.
    last_call_max_s: float = 30.0
    # Growth delay: waiting nodes are let into a running job this long after the last arrival, so that ten nodes that
    # arrive together cost one restart.
    growth_delay_s: float = 5.0
    # The longest growth delay, whatever arrives.
    growth_delay_max_s: float = 30.0
    # A job fails if it has fewer than min_nodes for this long. The same as torchrun's join_timeout.
    join_s: float = 600.0
    # Time from the end of a node's workers until it must be ready for the next round. A new store opens in
    # milliseconds, but a loaded host needs seconds.
    offer_s: float = 30.0
    # A daemon without memory waits this long after the last member of a running round returned. Nodes retry every
    # second.
    recovery_s: float = 10.0
    # The longest such wait.
    recovery_max_s: float = 60.0
    # Time that an ended job is served, so that late nodes receive its outcome. Then only its account is left.
    ended_job_ttl_s: float = 300.0
    # Growth back-off: nodes that arrive within this time after others were let in wait twice as long as those did. If a
    # round broke within this time after nodes were let in, the next one runs at least twice as long before it is broken
    # for growth.
    growth_backoff_window_s: float = 300.0
    # The longest wait that the growth back-off adds. Nodes that arrive one by one then cost one restart in five
    # minutes.
    growth_backoff_max_s: float = 300.0
    # A round that runs this long ends the growth back-off.
    growth_backoff_reset_s: float = 600.0
    # The first pause of a node that could not reach its peers or keeps failing. It doubles each time.
    cooldown_s: float = 5.0
    # The longest such pause. So the node returns within a minute after a network was repaired.
    cooldown_max_s: float = 60.0
    # A round that breaks within this time is short: it cannot have saved a checkpoint.
    short_round_s: float = 10.0
    # Time from SIGKILL to the end of a worker, where workers end with their lease (--on-daemon-loss=stop). It includes
    # the delay of the process that sends the signal. An exit takes milliseconds, or a second or two for a process with
    # hundreds of GB.
    kill_s: float = 2.0
    # A job fails after this many short rounds in a row, whatever broke them. 20 take minutes without any progress.
    short_rounds_max: int = 20

    @property
    def lease_s(self) -> float:
        """The lease at the shortest interval, in seconds."""
        return self.heartbeat_s * self.lease_intervals


class Limits(Struct, frozen=True, kw_only=True):
    """Counts, and sizes in bytes. A request beyond a limit is refused with the name of the limit, or a text is cut with
    a note."""

    # Nodes of one job. 10,000 were measured, and this is the next power of two.
    nodes_per_job: int = 16384
    # Seconds after the start of a daemon without memory in which it forms no first round that lacks nodes. They may
    # train on from an earlier daemon, and still look for it at its old address.
    first_round_delay_s: int = 0
    # Jobs at a time, including ended ones. The head host of a busy cluster sees tens.
    jobs: int = 1024
    # Open calls at a time, of all clients: one of each node, and one of each worker that waits for a key of a store.
    # 10,000 nodes of 8 workers have 90,000. An open call takes some 20 KB, nearly all of it in gRPC.
    calls: int = 1 << 17
    # Open calls of one connection. A launcher has one or two, a worker one for each of its threads. More are for HTTP/2
    # proxies. Without a limit, one connection could take all memory.
    calls_per_connection: int = 1024
    # One message on the wire. A report with 8 failures of 8 KiB has 70 KiB.
    message_bytes: int = 1 << 20
    # Text of one failure: some 100 lines of traceback. Longer texts are cut with a note.
    error_text_bytes: int = 8192
    # Failures of one node in a round. The first one explains the others, which are mostly its consequences.
    failures_per_node: int = 8
    # Nodes of a job that left or were removed and must not return. The oldest are dropped first.
    tombstones: int = 4096
    # The longest run id. It becomes a part of keys and file names.
    run_id_bytes: int = 256
    # The longest node name, role, topology label and submission token.
    name_bytes: int = 256
    # Keys of one store namespace. A process group sets one for each rank and a few more.
    store_keys: int = 65536
    # The longest key of a store.
    store_key_bytes: int = 1024
    # The largest value of a store. It is half a message, so that a value always fits into a message with its key.
    store_value_bytes: int = 1 << 19
    # Keys and values of one store namespace together.
    store_bytes: int = 64 << 20
    # Bytes a second that a job's store writes to etcd. etcd compacts every 5 minutes, and its default quota is 2 GiB.
    store_write_rate: int = 1 << 20
