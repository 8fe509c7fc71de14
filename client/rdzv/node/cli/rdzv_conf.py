"""`--rdzv-conf key=value,...`: the settings of one job, torchrun's and ours. Both launchers read them here."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

from rdzv.net.credentials import CONF
from rdzv.node.cli.values import as_file, as_name, as_port_range
from rendezvousd.common.command_line import closest
from rendezvousd.common.values import LEASE_INTERVALS_MIN, SECONDS_MAX, boolean, choice, number, whole

# torchrun's keys for the TLS of etcd, by the names of net/arbiters.py
ETCD_FILES = {"ca_cert": "ca", "cacert": "ca", "ssl_cert": "cert", "cert": "cert", "ssl_cert_key": "key", "key": "key"}

Grow = Literal["quiet", "polite", "now", "never"]

# A week, the longest time that the daemon accepts.
_LONGEST_S = 7 * 24 * 3600
# The daemon's default limits for last call and growth delay. A job that asks for a longer time gets a higher limit.
QUIET_BOUND_S = 30.0
# Defaults of torchrun's c10d backend, for users who give only one of the two.
_TORCH_KEEP_ALIVE_S = 5.0
_TORCH_KEEP_ALIVE_ATTEMPTS = 3
# The daemon uses a fifth of a lease as the heartbeat interval.
_LEASE_HEARTBEATS = 5
# The daemon's join timeout, which applies until a daemon is reached. It is torchrun's default too.
DEFAULT_JOIN_S = 600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RdzvConf:
    """The settings of one job, in seconds. None: the daemon's default."""

    join_s: float | None = None
    last_call_s: float | None = None
    last_call_max_s: float | None = None
    grow: Grow = "quiet"
    growth_delay_s: float | None = None
    growth_delay_max_s: float | None = None
    heartbeat_s: float | None = None
    lease_s: float | None = None
    short_round_s: float | None = None
    short_rounds_max: int | None = None
    retry_max_s: float | None = None
    daemon_loss_timeout_s: float | None = None  # None: never
    spare_timeout_s: float | None = None  # None: never
    submission: str | None = None
    same_command: bool = True
    same_training: bool = True
    topology: str = ""
    master_port_range: tuple[int, int] | None = None
    is_host: bool | None = None  # whether this node hosts the daemon; None: see --host-daemon
    credentials: Mapping[str, str] = field(default_factory=dict)  # paths by key, see net/credentials.py
    leader_ttl_s: float | None = None  # None: by the arbiter
    trusts_folder: bool = False
    torch_store: Mapping[str, str] = field(default_factory=dict)  # torchrun's keys that describe its etcd or file
    notes: tuple[str, ...] = ()

    def timeouts(self) -> dict[str, int]:
        """Return the given fields of the protocol's Timeouts by name, in milliseconds and counts, never 0."""
        given = {key.sent_as: getattr(self, key.field) for key in KEYS.values() if key.sent_as}
        return {
            name: max(1, round(value * 1000)) if name.endswith("_ms") else value
            for name, value in given.items()
            if value is not None
        }


@dataclass(frozen=True, slots=True)
class Key:
    """One key of --rdzv-conf. If two given keys have one field, the first in `KEYS` counts."""

    name: str
    field: str  # of RdzvConf; empty: `_assemble` combines the value with others
    read: Callable[[str], Any]
    help: str = ""  # only the most useful keys have a line in --help-all
    sent_as: str = ""  # the field of the protocol's Timeouts


def _seconds(text: str) -> float:
    # 0 would be sent as "the default", the opposite of the user's intention.
    if not 0 < (value := number(text)) < math.inf:
        raise ValueError("expected seconds, more than 0")
    return value


_ROWS = (
    Key("join_timeout", "join_s", _seconds, "the job fails if too few nodes join within this time (600)", "join_ms"),
    Key("timeout", "join_s", _seconds),
    Key("last_call_timeout", "last_call_s", _seconds, "wait for more nodes before the first round (3)", "last_call_ms"),
    Key("last_call_max", "last_call_max_s", _seconds, sent_as="last_call_max_ms"),
    Key(
        "grow",
        "grow",
        choice(*get_args(Grow)),
        "when to admit waiting nodes: quiet, polite, now or never",
    ),
    Key("growth_delay", "growth_delay_s", _seconds, "the delay for grow=quiet (5)", "growth_delay_ms"),
    Key("growth_delay_max", "growth_delay_max_s", _seconds, sent_as="growth_delay_max_ms"),
    Key("heartbeat", "heartbeat_s", _seconds, "time between two reports of a node (1)", "heartbeat_ms"),
    Key("lease", "lease_s", _seconds, "a node is silent after this time, or lost if given (5)", "lease_ms"),
    Key("keep_alive_interval", "", _seconds),
    Key("keep_alive_max_attempt", "", whole(1)),
    Key("short_round", "short_round_s", _seconds, sent_as="short_round_ms"),
    Key("short_rounds_max", "short_rounds_max", whole(1), sent_as="short_rounds_max"),
    Key("retry_max", "retry_max_s", _seconds),
    Key("daemon_loss_timeout", "daemon_loss_timeout_s", _seconds, "leave the job if no daemon answers for this time"),
    Key("spare_timeout", "spare_timeout_s", _seconds, "end a node that waits as a spare for this time"),
    Key("submission", "submission", as_name, "label that separates jobs with the same id (text)"),
    Key("same_command", "same_command", boolean, "0: accept nodes with another script or other arguments"),
    Key("same_training", "same_training", boolean, "0: leave the batch and the saves of trainers alone"),
    Key("topology", "topology", as_name, "label that sorts the nodes, such as a rack (text)"),
    Key("is_host", "is_host", boolean),
    Key("token_file", "", as_file, "file with the token that the daemon requires"),
    Key("tls_ca", "", as_file, "CA certificate of the daemon; turns on TLS"),
    Key("tls_cert", "", as_file),
    Key("tls_key", "", as_file),
    Key("master_port_range", "master_port_range", as_port_range, "FIRST-LAST: ports for the workers' bootstrap store"),
    Key("leader_ttl", "leader_ttl_s", _seconds, "time until a silent daemon is replaced (etcd 2, file 5)"),
    Key("trust_folder", "trusts_folder", boolean, "1: accept a folder on any file system"),
)
KEYS = {key.name: key for key in _ROWS}
_DELAY_LIMITS = ((KEYS["last_call_timeout"], KEYS["last_call_max"]), (KEYS["growth_delay"], KEYS["growth_delay_max"]))

# torchrun's keys that describe its file or etcd, and why each has no effect at a daemon. They have one at some other
# endpoints, so `NodeOptions.notes` decides.
TORCH_STORE = {
    "store_type": "the daemon hosts the rendezvous, not a store of one node",
    "etcd_prefix": "nodes connect to the daemon, not to etcd",
    "protocol": "nodes use gRPC to reach the daemon",
    **dict.fromkeys(ETCD_FILES, "nodes do not connect to etcd, and tls_ca, tls_cert and tls_key are for the daemon"),
}
# torchrun's keys without an effect here. They are accepted, so that existing commands run, and explained.
_WITHOUT_EFFECT = {
    "rank": "use --node-rank",
    "overlap_timeout": "torchrun does not read it either",
    "rdzv_backend": "torchrun does not read it here either: it is a separate option",
    "rdzv_endpoint": "torchrun does not read it here either: it is a separate option",
    "read_timeout": "a node leaves a daemon that is silent for two heartbeats",
    "heartbeat_timeout": "a node leaves a daemon that is silent for two heartbeats",
    "close_timeout": "closing needs no agreement among the nodes",
    "cas_backoff_max_seconds": "only the daemon writes the state of a job, so nodes have no conflicts to retry",
}


def parse_rdzv_conf(text: str) -> RdzvConf:
    """Parse `key=value,...`; empty: all defaults. Raises ValueError with a text that names the key and the value."""
    values: dict[str, Any] = {}
    pairs = split_pairs(text)
    notes = []
    for name, raw in pairs:
        if name in _WITHOUT_EFFECT:
            notes.append(f"{name} has no effect: {_WITHOUT_EFFECT[name]}")
        elif name in KEYS:
            try:
                values[name] = KEYS[name].read(raw)
            except ValueError as error:
                raise ValueError(f"{name}={raw}: {error}") from None
            if KEYS[name].read is _seconds and values[name] > _LONGEST_S:
                values[name] = float(_LONGEST_S)
                notes.append(f"{name}={raw} is taken as {_LONGEST_S}, a week: the daemon accepts no more")
        elif name not in TORCH_STORE:
            close = closest(name, known_keys())
            hint = f"did you mean {close}?" if close else f"expected one of {', '.join(KEYS)}"
            raise ValueError(f"unknown key {name}: {hint}")
    return _check(_assemble(values, {name: raw for name, raw in pairs if name in TORCH_STORE}, notes))


def known_keys() -> tuple[str, ...]:
    """Return all valid keys, including those without effect."""
    return (*KEYS, *TORCH_STORE, *_WITHOUT_EFFECT)


def is_file_key(name: str) -> bool:
    return name in CONF or name in ETCD_FILES


def split_pairs(text: str) -> list[tuple[str, str]]:
    """Return the keys with the texts of their values. Raises ValueError."""
    if not _unquoted(text):
        return []
    found: dict[str, str] = {}
    for item in _unquoted(text).split(","):
        key, equals, value = (part.strip() for part in _unquoted(item).partition("="))
        if key not in KEYS or KEYS[key].read is not as_name:
            value = _unquoted(value)
        if not key or not equals or not value:
            raise ValueError(f"'{item.strip()}' in '{text}' is not key=value: expected key=value,key=value,...")
        if key in found:
            raise ValueError(f"{key} is given twice, as {found[key]} and as {value}: give it once")
        found[key] = value
    return list(found.items())


def _unquoted(text: str) -> str:
    """Return the text without quotes around it. No shell removes them from a list of arguments, as in a manifest."""
    text = text.strip()
    is_quoted = text[:1] in ("'", '"') and text.find(text[0], 1) == len(text) - 1
    return text[1:-1].strip() if is_quoted else text


def _assemble(values: Mapping[str, Any], torch_store: Mapping[str, str], notes: list[str]) -> RdzvConf:
    """Return the settings for these values by key, with those that follow from others."""
    for ours, torchs in (("heartbeat", "keep_alive_interval"), ("lease", "keep_alive_max_attempt")):
        if ours in values and torchs in values:
            raise ValueError(f"{ours}={values[ours]} and {torchs}={values[torchs]} mean the same: give one")
    fields = {key.field: values[key.name] for key in reversed(_ROWS) if key.field and key.name in values}
    fields["heartbeat_s"], fields["lease_s"] = _liveness(values, notes)
    for delay, limit in _DELAY_LIMITS:
        if delay.field in fields:  # the default limit must not shorten the delay
            fields.setdefault(limit.field, max(fields[delay.field], QUIET_BOUND_S))
    credentials = {name: values[name] for name in CONF if name in values}
    return RdzvConf(**fields, credentials=credentials, torch_store=torch_store, notes=tuple(notes))


def _liveness(values: Mapping[str, Any], notes: list[str]) -> tuple[float | None, float | None]:
    """Return heartbeat and lease in seconds."""
    interval = values.get("keep_alive_interval")
    attempts = values.get("keep_alive_max_attempt")
    heartbeat: float | None = values.get("heartbeat", interval)
    lease: float | None = values.get("lease")
    if lease is None and (interval is not None or attempts is not None):
        count = attempts or _TORCH_KEEP_ALIVE_ATTEMPTS
        if count < LEASE_INTERVALS_MIN:
            notes.append(
                f"keep_alive_max_attempt={count} is taken as {LEASE_INTERVALS_MIN}: a lease of one heartbeat would "
                "end after one late message"
            )
        # If only the number of attempts is given, torchrun multiplies it by its own default interval.
        lease = (interval or heartbeat or _TORCH_KEEP_ALIVE_S) * max(count, LEASE_INTERVALS_MIN)
    if lease is not None and heartbeat is None and lease < _LEASE_HEARTBEATS:
        heartbeat = lease / _LEASE_HEARTBEATS  # the default of 1 s would be too long for this lease
    return heartbeat, lease


def _check(conf: RdzvConf) -> RdzvConf:
    if conf.leader_ttl_s is not None and not 0.5 <= conf.leader_ttl_s <= 3600:
        raise ValueError(f"leader_ttl={conf.leader_ttl_s:g}: expected 0.5 to 3600 seconds")
    for delay, limit in _DELAY_LIMITS:
        delay_s, limit_s = getattr(conf, delay.field), getattr(conf, limit.field)
        if delay_s is not None and delay_s > limit_s:
            raise ValueError(f"{limit.name}={limit_s:g} is below {delay.name}={delay_s:g}: raise it")
    if conf.lease_s is not None:
        shortest = LEASE_INTERVALS_MIN * (conf.heartbeat_s or 1.0)
        if conf.lease_s < shortest:
            raise ValueError(f"lease={conf.lease_s:g} is below two heartbeats: expected at least {shortest:g}")
        if conf.lease_s > SECONDS_MAX:
            raise ValueError(f"a lease of {conf.lease_s:g} s is too long: expected at most {SECONDS_MAX} s")
    return conf
