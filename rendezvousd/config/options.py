"""Every option of the daemon. Its flag, its variable, its key in the file and its line in --help are derived from
here."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Literal

import msgspec

from rendezvousd.common.accounts import ACCOUNT_S
from rendezvousd.common.addresses import format_endpoint, split_endpoint
from rendezvousd.common.values import (
    COUNT_MAX,
    HEARTBEAT_MIN_S,
    LEASE_INTERVALS_MIN,
    boolean,
    choice,
    parse_duration,
    seconds,
    whole,
)
from rendezvousd.core.hosting.served_job import Hosting
from rendezvousd.core.membership.command import Command
from rendezvousd.core.settings import Limits, Timing

PREFIX = "RENDEZVOUSD_"
DEFAULT_PORT = 29400  # known to users of torchrun
CONFIG_VARIABLE = f"{PREFIX}CONFIG"

# Variables that rdzvrun sets for its workers. A worker may start a daemon.
WORKER_VARIABLES = frozenset(
    PREFIX + name
    for name in (
        "ENDPOINT",
        "RUN_ID",
        "JOB_UID",
        "ROUND",
        "ROUND_UID",
        "STORE_GENERATION",
        "PAGE",
        "CHANNEL",
        "INHERITED",
        "RESCUE",
        "RESCUE_JOB",
        "RANK0_HOST",
        "SERVICE",
        "SERVICE_INDEX",
    )
)
# Variables of clients. A launcher that hosts a daemon has them, and its token is one of the daemon's.
TOKEN_VARIABLE = PREFIX + "TOKEN"
CLIENT_VARIABLES = frozenset(
    {TOKEN_VARIABLE, *(PREFIX + name for name in ("CLIENT_CA", "CLIENT_CERT", "CLIENT_KEY", "LINEAGE"))}
)
# Variables that Kubernetes sets in every pod next to a Service whose name begins with "rendezvousd".
SERVICE_VARIABLE = re.compile(
    PREFIX + r"([A-Z0-9_]+_)?(SERVICE_HOST|SERVICE_PORT(_[A-Z0-9_]+)?|PORT(_[0-9]+_[A-Z]+(_(PROTO|PORT|ADDR))?)?)"
)


@dataclass(frozen=True, slots=True)
class Address:
    """An address to listen on. IPv6 has no brackets. Port 0 is any free port."""

    host: str
    port: int

    def __str__(self) -> str:
        return format_endpoint(self.host, self.port)


@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdOptions:
    """How to connect to etcd, and which keys are used there. Files are PEM; empty: not used."""

    endpoints: tuple[str, ...] = ()  # host:port
    prefix: str = "/rendezvousd"
    ca: str = ""
    cert: str = ""
    key: str = ""
    user: str = ""
    password_file: str = ""
    # Time until another daemon takes over from a dead leader, plus up to a second. This is etcd's minimum with its
    # default settings.
    leader_ttl_s: int = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    listen: tuple[Address, ...] = ()  # empty: see `addresses`
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    log_format: Literal["text", "json"] = "text"
    backend: Literal["local", "memory", "etcd", "folder"] = "local"
    folder: str = ""
    folder_ttl_s: float | None = None  # None: by the file system
    trust_folder: bool = False
    http: Address | None = None  # of the page, metrics and health checks; None: off
    event_log: str = ""  # file for the events of all jobs; empty: none
    on_event: str = ""  # for `sh -c`; empty: none
    secure: bool = False  # make a token file if there is none
    insecure: bool = False  # accept every client
    token: str = field(default="", repr=False)  # of the environment
    token_file: str = ""  # see rpc/tokens.py
    tls_cert: str = ""
    tls_key: str = ""
    tls_client_ca: str = ""
    is_pinned: bool = False  # the secrets have the digest of `tls_cert`, which is then not for the page
    advertise: str = ""  # host:port at which nodes reach this daemon; empty: derived from `listen`
    etcd: EtcdOptions = field(default_factory=EtcdOptions)
    ready_fd: int | None = None  # the bound addresses are written to this file descriptor, one on each line
    only_job: str = ""  # a run id; empty: all jobs
    hosted_by: str = ""  # the node whose launcher started this daemon
    host_command: Command | None = None  # of that node
    host_script: str = ""  # what that node runs, for people
    named_job: bool = False  # its user has given the run id, so each node must give it
    share_port: bool = False  # with the bootstrap store of the running round
    control_fd: int | None = None  # a pipe: the first byte starts the daemon, and its end ends it
    account_s: float = ACCOUNT_S  # a given --ended-job-ttl sets this too
    timing: Timing = field(default_factory=Timing)
    limits: Limits = field(default_factory=Limits)

    @property
    def is_protected(self) -> bool:
        """Return whether clients must prove who they are."""
        return bool(self.token or self.token_file or self.tls_client_ca)

    @property
    def moves(self) -> bool:
        """Return whether a launcher hosts this daemon, and the daemon of another launcher can take over."""
        return bool(self.hosted_by and self.only_job) and self.backend in ("etcd", "folder")

    @property
    def hosting(self) -> Hosting:
        """Return which job this daemon serves, and for which node."""
        is_named = self.named_job or self.moves
        return Hosting(
            run_id=self.only_job, node=self.hosted_by, command=self.host_command, moves=self.moves, is_named=is_named
        )

    @property
    def addresses(self) -> tuple[Address, ...]:
        """Return the addresses to listen on. Without protection, only this machine can connect by default."""
        if self.listen:
            return self.listen
        return (Address("::" if self.is_protected or self.insecure else "127.0.0.1", DEFAULT_PORT),)


@dataclass(frozen=True, slots=True)
class Option:
    """`field` is the field that the option sets: of Config, or of the part of Config that `part` names."""

    name: str
    field: str
    value: str  # name or unit of the value, for the help; empty: it has none
    help: str
    read: Callable[[str], Any]  # raises ValueError with what is expected
    part: Literal["", "timing", "limits", "etcd"] = ""
    repeatable: bool = False
    number: bool = False  # it is a number in TOML
    in_file: bool = True
    internal: bool = False  # only a launcher gives it to the daemon that it hosts, so --help omits it

    def parse(self, text: str) -> Any:
        """Return the value of a text as people type it: "10min", "~/state" or "INFO". Raises ValueError."""
        if self.value == "SECONDS" and re.fullmatch(r" *[0-9.]+ *[A-Za-z]+ *", text):
            text = f"{parse_duration(text.lower()):.3f}".removesuffix(".000")
        elif self.value == "FILE" or self.name == "folder":
            text = os.path.expanduser(text)
        elif self.value in ("LEVEL", "FORMAT", "NAME") and self.part != "etcd":
            text = text.lower()
        return self.read(text)

    @property
    def flag(self) -> str:
        return f"--{self.name}"

    @property
    def variable(self) -> str:
        return PREFIX + self.name.upper().replace("-", "_")

    @property
    def default(self) -> Any:
        return getattr(
            {"": Config(), "timing": Timing(), "limits": Limits(), "etcd": EtcdOptions()}[self.part], self.field
        )


# ------------------------------------------------------------------------------------------------ values


def _address(text: str) -> Address:
    return Address(*split_endpoint(text, DEFAULT_PORT))


def _etcd_endpoint(text: str) -> str:
    return format_endpoint(*split_endpoint(text, port_min=1))


def _advertise(text: str) -> str:
    address = _address(text)
    if address.host in ("::", "0.0.0.0"):
        raise ValueError("expected HOST:PORT as nodes reach it")
    return str(address)


def _http(text: str) -> Address:
    return Address(*split_endpoint(text))


def _prefix(text: str) -> str:
    if not re.fullmatch(r"/[A-Za-z0-9_./-]*[A-Za-z0-9_-]", text):
        raise ValueError("expected a path, as /rendezvousd")
    return text


def _command(text: str) -> Command:
    try:
        return msgspec.json.decode(text, type=Command)
    except msgspec.DecodeError:
        raise ValueError("expected a Command of the protocol as JSON") from None


def _descriptor(text: str) -> int:
    descriptor = whole(0)(text)
    try:
        os.fstat(descriptor)
    except OSError:
        raise ValueError("expected an open file descriptor") from None
    return descriptor


def _timing(name: str, field: str, help: str, low: float = 0.0) -> Option:  # noqa: A002
    return Option(name, field, "SECONDS", help, seconds(low), part="timing", number=True)


def _times(name: str, field: str, help: str, low: int) -> Option:  # noqa: A002
    return Option(name, field, "N", help, whole(low), part="timing", number=True)


def _limit(name: str, field: str, help: str, low: int, high: int, unit: str = "N") -> Option:  # noqa: A002
    return Option(name, field, unit, help, whole(low, high), part="limits", number=True)


# ------------------------------------------------------------------------------------------------ all options

_MIB = 1 << 20

OPTIONS: tuple[Option, ...] = (
    Option(
        "listen",
        "listen",
        "HOST:PORT",
        "address to listen on; may be repeated; port 0: any free port "
        "(127.0.0.1:29400; [::]:29400 with --secure, --insecure, a token or --tls-client-ca)",
        _address,
        "",
        True,
    ),
    Option(
        "log-level", "log_level", "LEVEL", "debug, info, warning or error", choice("debug", "info", "warning", "error")
    ),
    Option("log-format", "log_format", "FORMAT", "text or json", choice("text", "json")),
    Option(
        "backend",
        "backend",
        "NAME",
        "where the state of jobs is stored: local (below ~/.local/state/rendezvousd), memory, etcd or folder",
        choice("local", "memory", "etcd", "folder"),
    ),
    Option(
        "folder", "folder", "PATH", "folder for --backend=folder; daemons that replace each other must share it", str
    ),
    Option(
        "folder-ttl",
        "folder_ttl_s",
        "SECONDS",
        "time until another daemon takes over from a dead leader in the folder (5; on Lustre 20)",
        seconds(0.5),
        number=True,
    ),
    Option("trust-folder", "trust_folder", "", "accept a folder whose file system is not known to be safe", boolean),
    Option("http", "http", "HOST:PORT", "serve a dashboard, metrics and health checks here (off)", _http),
    Option("event-log", "event_log", "FILE", "append the events of all jobs to this file as JSON lines (off)", str),
    Option(
        "on-event",
        "on_event",
        "COMMAND",
        "run this shell command for a bad or lost host, an alert, an outage and the end of each job (off)",
        str,
    ),
    Option(
        "secure",
        "secure",
        "",
        "accept other machines, with a token and TLS; create a token file and its key if there is none",
        boolean,
    ),
    Option("insecure", "insecure", "", "accept all machines and users without a token", boolean),
    Option("token-file", "token_file", "FILE", "accepted tokens, one per line as name:roles:jobs:secret", str),
    Option("tls-cert", "tls_cert", "FILE", "certificate of this daemon; turns on TLS", str),
    Option("tls-key", "tls_key", "FILE", "private key of --tls-cert", str),
    Option("tls-client-ca", "tls_client_ca", "FILE", "accept only clients with a certificate from this CA", str),
    Option(
        "advertise",
        "advertise",
        "HOST:PORT",
        "address to which standby daemons redirect nodes while this one leads; port 0: the port it listens on",
        _advertise,
    ),
    Option(
        "ready-fd",
        "ready_fd",
        "FD",
        "write the bound addresses to this file descriptor once the daemon is ready",
        _descriptor,
        number=True,
        in_file=False,
    ),
    Option(
        "only-job",
        "only_job",
        "ID",
        "serve only this job, and let nodes without --rdzv-id join it",
        str,
        in_file=False,
        internal=True,
    ),
    Option(
        "named-job",
        "named_job",
        "",
        "with --only-job, refuse nodes without --rdzv-id",
        boolean,
        in_file=False,
        internal=True,
    ),
    Option(
        "hosted-by",
        "hosted_by",
        "NODE",
        "name of the node whose launcher started this daemon",
        str,
        in_file=False,
        internal=True,
    ),
    Option(
        "first-round-delay",
        "first_round_delay_s",
        "SECONDS",
        "without etcd, form no first round that lacks nodes for this long after the start",
        whole(0, 3600),
        part="limits",
        number=True,
        in_file=False,
        internal=True,
    ),
    Option(
        "host-command", "host_command", "JSON", "command and user of that node", _command, in_file=False, internal=True
    ),
    Option("host-script", "host_script", "TEXT", "its script, for the job's record", str, in_file=False, internal=True),
    Option(
        "share-port",
        "share_port",
        "",
        "with --only-job, forward clients of torch's TCPStore to the round's store",
        boolean,
        in_file=False,
        internal=True,
    ),
    Option(
        "control-fd",
        "control_fd",
        "FD",
        "serve after the first byte from this pipe; end when it is closed and the nodes can do without the daemon",
        _descriptor,
        number=True,
        in_file=False,
        internal=True,
    ),
    Option(
        "etcd-endpoints",
        "endpoints",
        "HOST:PORT,...",
        "members of the etcd cluster",
        _etcd_endpoint,
        "etcd",
        repeatable=True,
    ),
    Option("etcd-prefix", "prefix", "PATH", "prefix of all keys in etcd", _prefix, "etcd"),
    Option("etcd-ca", "ca", "FILE", "CA certificate of etcd; turns on TLS", str, "etcd"),
    Option("etcd-cert", "cert", "FILE", "client certificate of this daemon", str, "etcd"),
    Option("etcd-key", "key", "FILE", "private key of --etcd-cert", str, "etcd"),
    Option("etcd-user", "user", "NAME", "etcd user", str, "etcd"),
    Option("etcd-password-file", "password_file", "FILE", "file with the password of --etcd-user", str, "etcd"),
    Option(
        "leader-ttl",
        "leader_ttl_s",
        "SECONDS",
        "time until another daemon takes over from a dead leader",
        whole(1, 3600),
        "etcd",
        number=True,
    ),
    _timing(
        "heartbeat", "heartbeat_s", "time between two reports of a node; longer with over 1,000 nodes", HEARTBEAT_MIN_S
    ),
    _times(
        "lease-intervals",
        "lease_intervals",
        "a node is lost after this many missing heartbeats; at the default, a member is only silent",
        LEASE_INTERVALS_MIN,
    ),
    _timing("reconnect-grace", "grace_s", "time that a node has to reconnect, plus 5 round trips"),
    _timing("last-call-timeout", "last_call_s", "wait for more nodes before the first round"),
    _timing("last-call-max", "last_call_max_s", "upper limit of the wait for more nodes"),
    _timing("growth-delay", "growth_delay_s", "delay before waiting nodes are admitted to a running job"),
    _timing("growth-delay-max", "growth_delay_max_s", "upper limit of the delay before waiting nodes are admitted"),
    _timing("join-timeout", "join_s", "a job fails if too few nodes join within this time", 1.0),
    _timing("offer-timeout", "offer_s", "time that a stopped node has to be ready for the next round", 1.0),
    _timing("recovery", "recovery_s", "after a restart, wait this long for the nodes of a running round"),
    _timing("recovery-max", "recovery_max_s", "upper limit of the wait after a restart"),
    _timing("kill-allowance", "kill_s", "time from SIGKILL to the end of a worker, with --on-daemon-loss=stop"),
    _timing(
        "ended-job-ttl",
        "ended_job_ttl_s",
        "how long an ended job is kept; unless this is given, rdzvctl and the page still explain it for a week",
    ),
    _timing(
        "growth-backoff-window",
        "growth_backoff_window_s",
        "double the growth delay if nodes arrive or a round breaks within this long after nodes were admitted",
    ),
    _timing("growth-backoff-max", "growth_backoff_max_s", "longest wait that the growth back-off adds"),
    _timing("growth-backoff-reset", "growth_backoff_reset_s", "a round that runs this long ends the growth back-off"),
    _timing("cooldown", "cooldown_s", "first pause of a node that cannot reach its peers or keeps failing"),
    _timing("cooldown-max", "cooldown_max_s", "upper limit of that pause, which doubles each time"),
    _timing("short-round", "short_round_s", "a round that breaks within this time counts for --short-rounds-max"),
    _times("short-rounds-max", "short_rounds_max", "a job fails after this many short rounds in a row", 1),
    _limit("max-nodes-per-job", "nodes_per_job", "nodes of one job", 1, 1 << 20),
    _limit("max-jobs", "jobs", "number of jobs, including ended ones", 1, 1 << 20),
    _limit("max-calls", "calls", "open calls, of all clients", 16, 1 << 24),
    _limit("max-calls-per-connection", "calls_per_connection", "open calls of one connection", 8, 1 << 20),
    # gRPC sends a length of 32 bits. But a single message of more than 64 MiB would delay the heartbeats of all nodes.
    _limit("max-message-bytes", "message_bytes", "size of a message", 64 << 10, 64 * _MIB, "BYTES"),
    _limit("max-error-text", "error_text_bytes", "text of one failure; longer texts are cut", 256, _MIB, "BYTES"),
    _limit("max-failures-per-node", "failures_per_node", "failures kept for each node and round", 1, 1024),
    _limit("max-tombstones", "tombstones", "lost and removed nodes that are remembered for each job", 1, 1 << 20),
    _limit("max-run-id-bytes", "run_id_bytes", "length of a run id", 16, 1024, "BYTES"),
    _limit("max-name-bytes", "name_bytes", "length of a node name, role, label or submission", 16, 1024, "BYTES"),
    _limit("max-store-keys", "store_keys", "keys of one store namespace", 1, 1 << 24),
    _limit("max-store-key-bytes", "store_key_bytes", "length of a store key", 16, 64 << 10, "BYTES"),
    _limit("max-store-value-bytes", "store_value_bytes", "size of a store value", 1, 64 * _MIB, "BYTES"),
    _limit("max-store-bytes", "store_bytes", "size of one store namespace", 1, COUNT_MAX, "BYTES"),
    _limit(
        "max-store-write-rate",
        "store_write_rate",
        "bytes per second that one store writes to etcd",
        1,
        COUNT_MAX,
        "BYTES",
    ),
)
