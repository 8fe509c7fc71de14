"""`--rdzv-conf key=value,...`: the settings of one job, torchrun's and ours."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, get_args

from rdzv.node.cli import legacy
from rendezvousd.common.command_line import closest

CREDENTIALS = ("token_file", "tls_ca", "tls_cert", "tls_key")  # as in net/credentials.py, which needs gRPC

# torchrun's keys for the TLS of etcd, by the names of net/arbiters.py
ETCD_FILES = {"ca_cert": "ca", "cacert": "ca", "ssl_cert": "cert", "cert": "cert", "ssl_cert_key": "key", "key": "key"}
TORCH_STORE = ("store_type", "etcd_prefix", "protocol", *ETCD_FILES)

Grow = Literal["quiet", "polite", "now", "never"]

# Durations are sent as 32 bits of milliseconds, where 0 means "the daemon's default".
_SECONDS_MAX = (2**32 - 1) // 1000
# A week, the longest time that the daemon accepts.
_LONGEST_S = 7 * 24 * 3600
# The daemon's default limits for last call and growth delay. A job that asks for a longer time gets a higher limit.
_QUIET_BOUND_S = 30.0
# Defaults of torchrun's c10d backend, for users who give only one of the two.
_TORCH_KEEP_ALIVE_S = 5.0
_TORCH_KEEP_ALIVE_ATTEMPTS = 3
# A shorter lease would end after one late message.
_LEASE_HEARTBEATS_MIN = 2
# The daemon uses a fifth of a lease as the heartbeat interval.
_LEASE_HEARTBEATS = 5
# The daemon's join timeout, which applies until a daemon is reached. It is torchrun's default too.
DEFAULT_JOIN_S = 600.0
NAME_MAX_BYTES = 256  # the daemon's limit for names, labels and tokens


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
    topology: str = ""
    node_name: str | None = None
    master_port_range: tuple[int, int] | None = None
    is_host: bool | None = None  # whether this node hosts the daemon; None: see --host-daemon
    credentials: Mapping[str, str] = field(default_factory=dict)  # paths by key, see net/credentials.py
    leader_ttl_s: float | None = None  # None: by the arbiter
    trusts_folder: bool = False
    torch_store: Mapping[str, str] = field(default_factory=dict)  # torchrun's keys that describe its etcd or file
    notes: tuple[str, ...] = ()

    def timeouts(self) -> dict[str, int]:
        """Return the given fields of the protocol's Timeouts by name, in milliseconds and counts, never 0."""
        seconds = {
            "join_ms": self.join_s,
            "last_call_ms": self.last_call_s,
            "last_call_max_ms": self.last_call_max_s,
            "growth_delay_ms": self.growth_delay_s,
            "growth_delay_max_ms": self.growth_delay_max_s,
            "heartbeat_ms": self.heartbeat_s,
            "lease_ms": self.lease_s,
            "short_round_ms": self.short_round_s,
        }
        found = {name: max(1, round(value * 1000)) for name, value in seconds.items() if value is not None}
        if self.short_rounds_max is not None:
            found["short_rounds_max"] = self.short_rounds_max
        return found


def parse_rdzv_conf(text: str) -> RdzvConf:
    """Parse `key=value,...`; empty: all defaults. Raises ValueError with a text that names the key and the value."""
    values: dict[str, Any] = {}
    pairs, notes = legacy.renamed(_pairs(text))
    for key, raw in pairs:
        if key in _WITHOUT_EFFECT:
            notes.append(f"{key} has no effect: {_WITHOUT_EFFECT[key]}")
        elif key in _READERS:
            values[key] = _READERS[key](key, raw)
            if _READERS[key] is _seconds and values[key] > _LONGEST_S:
                values[key] = float(_LONGEST_S)
                notes.append(f"{key}={raw} is taken as {_LONGEST_S}, a week: the daemon accepts no more")
        else:
            raise ValueError(_unknown(key))
    conf, more = _assemble(values)
    return _check(replace(conf, notes=(*notes, *more), torch_store={k: v for k, v in pairs if k in TORCH_STORE}))


def scheduler_submission(environ: Mapping[str, str]) -> str:
    """Return the token that all nodes of one submission to a scheduler share, or "".

    It separates live jobs that have the same run id. It includes the attempt number if the scheduler counts attempts of
    the whole job. Numbers of a step, a task or a pod differ within one job and are left out.
    """
    job, attempt = _scheduler(environ)
    return f"{job}+{attempt}" if job and attempt not in ("", "0") else job


def scheduler_job(environ: Mapping[str, str]) -> str:
    """Return the scheduler's job id, which is the same in all attempts, or ""."""
    return _scheduler(environ)[0]


def scheduler_place(environ: Mapping[str, str]) -> str:
    """Return the label that sorts the nodes of a first round as the scheduler does, or "". Slurm numbers neighbours in
    its network one after the other."""
    return environ.get("SLURM_NODEID", "")


def _scheduler(environ: Mapping[str, str]) -> tuple[str, str]:
    """Return the job id and the attempt, if they are set."""
    for scheduler in (_slurm, _lsf, _jobset):
        if (found := scheduler(environ))[0]:
            return found
    return next((environ[name] for name in _SCHEDULERS if environ.get(name)), ""), ""


# PBS and Torque (without an attempt number), Flux, Cobalt, OAR. TorchX sets this for jobs that it submits elsewhere.
_SCHEDULERS = ("PBS_JOBID", "FLUX_JOB_ID", "COBALT_JOBID", "OAR_JOB_ID", "TORCHX_JOB_ID")


def _slurm(environ: Mapping[str, str]) -> tuple[str, str]:
    """A requeued job keeps its id. Each part of a heterogeneous job has its own id, and the id of the first part."""
    job = environ.get("SLURM_JOB_ID_HET_GROUP_0") or environ.get("SLURM_JOB_ID", "")
    return job, environ.get("SLURM_RESTART_COUNT", "")


def _lsf(environ: Mapping[str, str]) -> tuple[str, str]:
    """Return the ids for a job array. Its tasks share the job id; index 0 means no array. LSF reports a restart, but no
    number."""
    job, index = environ.get("LSB_JOBID", ""), environ.get("LSB_JOBINDEX", "0")
    return job if not job or index == "0" else f"{job}[{index}]", environ.get("LSB_RESTART", "")


def _jobset(environ: Mapping[str, str]) -> tuple[str, str]:
    """Return the restart count of Kubernetes' JobSet. It is in an annotation, and manifests pass it on under this
    name."""
    names = (environ.get("POD_NAMESPACE", ""), environ.get("JOBSET_NAME", ""))
    job = "/".join(name for name in names if name) if names[1] else ""
    return job, environ.get("JOBSET_RESTART_ATTEMPT", "")


def known_keys() -> tuple[str, ...]:
    """Return all valid keys, in the order of the documentation."""
    return (*_READERS, *_WITHOUT_EFFECT)


def _pairs(text: str) -> list[tuple[str, str]]:
    if not _unquoted(text):
        return []
    found: dict[str, str] = {}
    for item in _unquoted(text).split(","):
        key, equals, value = (part.strip() for part in _unquoted(item).partition("="))
        if _READERS.get(key) is not _text:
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


def _unknown(key: str) -> str:
    close = closest(key, known_keys())
    hint = f"did you mean {close}?" if close else f"expected one of {', '.join(_READERS)}"
    return f"unknown key {key}: {hint}"


# ------------------------------------------------------------------------------------------------ values


def _seconds(key: str, raw: str) -> float:
    try:
        value = float(raw)
    except ValueError:
        value = math.nan
    # 0 would be sent as "the default", the opposite of the user's intention.
    if not 0 < value < math.inf:
        raise ValueError(f"{key}={raw}: expected seconds, more than 0")
    return value


def _count(key: str, raw: str) -> int:
    if not (raw.isascii() and raw.isdigit() and len(raw) <= 12 and 1 <= int(raw) <= 2**31 - 1):
        raise ValueError(f"{key}={raw}: expected a whole number of at least 1")
    return int(raw)


def _grow(key: str, raw: str) -> str:
    if raw not in get_args(Grow):
        raise ValueError(f"{key}={raw}: expected {', '.join(get_args(Grow))}")
    return raw


def _text(key: str, raw: str) -> str:
    try:
        size = len(raw.encode())
    except UnicodeEncodeError:
        size = NAME_MAX_BYTES + 1
    if size > NAME_MAX_BYTES or not raw.isprintable():
        raise ValueError(f"{key}={raw}: expected at most {NAME_MAX_BYTES} bytes of printable UTF-8")
    return raw


def _port_range(key: str, raw: str) -> tuple[int, int]:
    low, dash, high = raw.partition("-")
    if dash and all(part.isascii() and part.isdigit() and len(part) <= 5 for part in (low, high)):
        first, last = int(low), int(high)
        if 1 <= first <= last <= 65535:
            return first, last
    raise ValueError(f"{key}={raw}: expected LOW-HIGH, two ports from 1 to 65535")


def _file(key: str, raw: str) -> str:
    if not os.access(raw, os.R_OK):
        raise ValueError(f"{key}={raw}: no such file, or it cannot be read")
    return raw


def _boolean(key: str, raw: str) -> bool:
    known = {"1": True, "true": True, "t": True, "yes": True, "y": True}
    known |= {"0": False, "false": False, "f": False, "no": False, "n": False}  # as in torchrun
    if (found := known.get(raw.lower())) is None:
        raise ValueError(f"{key}={raw}: expected true or false")
    return found


_READERS: dict[str, Callable[[str, str], Any]] = {
    # torchrun's
    "join_timeout": _seconds,
    "timeout": _seconds,
    "last_call_timeout": _seconds,
    "keep_alive_interval": _seconds,
    "keep_alive_max_attempt": _count,
    "is_host": _boolean,
    # ours
    "last_call_max": _seconds,
    "grow": _grow,
    "growth_delay": _seconds,
    "growth_delay_max": _seconds,
    "heartbeat": _seconds,
    "lease": _seconds,
    "short_round": _seconds,
    "short_rounds_max": _count,
    "retry_max": _seconds,
    "daemon_loss_timeout": _seconds,
    "spare_timeout": _seconds,
    "submission": _text,
    "topology": _text,
    "node_name": _text,
    "master_port_range": _port_range,
    "leader_ttl": _seconds,
    "trust_folder": _boolean,
    **dict.fromkeys(CREDENTIALS, _file),
}

# Help texts of the most useful keys.
KEYS = {
    "join_timeout": "the job fails if too few nodes join within this time (600)",
    "last_call_timeout": "wait for more nodes before the first round (3)",
    "grow": "when to let in waiting nodes: quiet, polite, now, or never",
    "growth_delay": "the delay for grow=quiet (5)",
    "heartbeat": "time between two reports of a node (1)",
    "lease": "a silent node counts as lost after this time (5)",
    "daemon_loss_timeout": "leave the job if no daemon answers for this time",
    "spare_timeout": "end a node that waits as a spare for this time",
    "submission": "token that keeps jobs with one id apart (text)",
    "topology": "label that sorts the nodes, such as a rack (text)",
    "token_file": "file with the token that the daemon requires",
    "tls_ca": "CA certificate of the daemon; turns on TLS",
    "master_port_range": "FIRST-LAST: ports for the workers' bootstrap store",
    "leader_ttl": "replace a silent daemon after this (etcd 2, file 5)",
    "trust_folder": "1: accept a folder on any file system",
}

# torchrun's keys without an effect here. They are accepted, so that existing commands run, and explained.
_WITHOUT_EFFECT = {
    "store_type": "the daemon hosts the rendezvous, not a store of one node",
    "rank": "use --node-rank",
    "overlap_timeout": "torchrun does not read it either",
    "rdzv_backend": "torchrun does not read it here either: it is a separate option",
    "rdzv_endpoint": "torchrun does not read it here either: it is a separate option",
    "read_timeout": "a node leaves a daemon that is silent for two heartbeats",
    "heartbeat_timeout": "a node leaves a daemon that is silent for two heartbeats",
    "close_timeout": "closing needs no agreement among the nodes",
    "cas_backoff_max_seconds": "only the daemon writes the state of a job, so nodes have no conflicts to retry",
    "etcd_prefix": "nodes connect to the daemon, not to etcd",
    "protocol": "nodes use gRPC to reach the daemon",
    "ssl_cert": "nodes do not connect to etcd, and tls_ca, tls_cert and tls_key are for the daemon",
    "ssl_cert_key": "nodes do not connect to etcd, and tls_ca, tls_cert and tls_key are for the daemon",
    "ca_cert": "nodes do not connect to etcd, and tls_ca, tls_cert and tls_key are for the daemon",
    "cert": "nodes do not connect to etcd, and tls_ca, tls_cert and tls_key are for the daemon",
    "key": "nodes do not connect to etcd, and tls_ca, tls_cert and tls_key are for the daemon",
    "cacert": "nodes do not connect to etcd, and tls_ca, tls_cert and tls_key are for the daemon",
}


# ------------------------------------------------------------------------------------------------ meaning


def _assemble(values: Mapping[str, Any]) -> tuple[RdzvConf, list[str]]:
    for ours, torchs in (
        ("heartbeat", "keep_alive_interval"),
        ("lease", "keep_alive_max_attempt"),
    ):
        if ours in values and torchs in values:
            raise ValueError(f"{ours}={values[ours]} and {torchs}={values[torchs]} mean the same: give one")
    settle = values.get("last_call_timeout")
    grow = values.get("growth_delay")
    heartbeat, lease, notes = _liveness(values)
    conf = RdzvConf(
        join_s=values.get("join_timeout", values.get("timeout")),
        last_call_s=settle,
        last_call_max_s=_bound(settle, values.get("last_call_max")),
        grow=values.get("grow", "quiet"),
        growth_delay_s=grow,
        growth_delay_max_s=_bound(grow, values.get("growth_delay_max")),
        heartbeat_s=heartbeat,
        lease_s=lease,
        short_round_s=values.get("short_round"),
        short_rounds_max=values.get("short_rounds_max"),
        retry_max_s=values.get("retry_max"),
        daemon_loss_timeout_s=values.get("daemon_loss_timeout"),
        spare_timeout_s=values.get("spare_timeout"),
        submission=values.get("submission"),
        topology=values.get("topology", ""),
        node_name=values.get("node_name"),
        master_port_range=values.get("master_port_range"),
        is_host=values.get("is_host"),
        leader_ttl_s=values.get("leader_ttl"),
        trusts_folder=values.get("trust_folder", False),
        credentials={key: values[key] for key in CREDENTIALS if key in values},
    )
    return conf, notes


def _bound(quiet_s: float | None, bound_s: float | None) -> float | None:
    """Return the limit for a delay: the given one, or one that does not shorten the delay."""
    if bound_s is not None or quiet_s is None:
        return bound_s
    return max(quiet_s, _QUIET_BOUND_S)


def _liveness(values: Mapping[str, Any]) -> tuple[float | None, float | None, list[str]]:
    """Return heartbeat and lease in seconds, and notes about them."""
    notes: list[str] = []
    interval = values.get("keep_alive_interval")
    attempts = values.get("keep_alive_max_attempt")
    heartbeat: float | None = values.get("heartbeat", interval)
    lease: float | None = values.get("lease")
    if lease is None and (interval is not None or attempts is not None):
        count = attempts or _TORCH_KEEP_ALIVE_ATTEMPTS
        if count < _LEASE_HEARTBEATS_MIN:
            notes.append(
                f"keep_alive_max_attempt={count} is taken as {_LEASE_HEARTBEATS_MIN}: a lease of one heartbeat would "
                "end after one late message"
            )
        # If only the number of attempts is given, torchrun multiplies it by its own default interval.
        lease = (interval or heartbeat or _TORCH_KEEP_ALIVE_S) * max(count, _LEASE_HEARTBEATS_MIN)
    if lease is not None and heartbeat is None and lease < _LEASE_HEARTBEATS:
        heartbeat = lease / _LEASE_HEARTBEATS  # the default of 1 s would be too long for this lease
    return heartbeat, lease, notes


def _check(conf: RdzvConf) -> RdzvConf:
    if conf.leader_ttl_s is not None and not 0.5 <= conf.leader_ttl_s <= 3600:
        raise ValueError(f"leader_ttl={conf.leader_ttl_s:g}: expected 0.5 to 3600 seconds")
    if conf.last_call_s is not None and conf.last_call_max_s is not None and conf.last_call_s > conf.last_call_max_s:
        raise ValueError(
            f"last_call_max={conf.last_call_max_s:g} is below last_call_timeout={conf.last_call_s:g}: raise it"
        )
    if (
        conf.growth_delay_s is not None
        and conf.growth_delay_max_s is not None
        and conf.growth_delay_s > conf.growth_delay_max_s
    ):
        raise ValueError(
            f"growth_delay_max={conf.growth_delay_max_s:g} is below growth_delay={conf.growth_delay_s:g}: raise it"
        )
    if conf.lease_s is not None:
        shortest = _LEASE_HEARTBEATS_MIN * (conf.heartbeat_s or 1.0)
        if conf.lease_s < shortest:
            raise ValueError(f"lease={conf.lease_s:g} is below two heartbeats: expected at least {shortest:g}")
        if conf.lease_s > _SECONDS_MAX:
            raise ValueError(f"a lease of {conf.lease_s:g} s is too long: expected at most {_SECONDS_MAX} s")
    return conf
