"""Translate the records of jobs and of their stores that release 0.1 has written to etcd. Pure functions and tables.

Records are translated when they are read. The next change of a job writes its whole record in today's format. That
write is atomic like every other one, so a daemon that is killed leaves the old record or the new one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

FORMAT = 1  # of a record's first line; later formats have a major and a minor version
_TIMING = {
    "settle_s": "last_call_s",
    "settle_max_s": "last_call_max_s",
    "grow_s": "growth_delay_s",
    "grow_max_s": "growth_delay_max_s",
    "ended_s": "ended_job_ttl_s",
    "calm_soon_s": "growth_backoff_window_s",
    "calm_reset_s": "growth_backoff_reset_s",
}
# Objects were lists of these fields.
_NODE = "uid name arrival slots role node_rank topology stop_grace_s leaving worker_group cooling unreachables overdue"
_SEAT = "uid name group_rank slots first_rank role role_first_rank role_world_size address port offer_id"
_DEPARTURE = "by reason exit_code removed order"
_FAILURE = "rank local_rank exit_code signal text age_s likely_secondary kind"


def job_record(head: bytes, parts: Mapping[str, bytes]) -> tuple[bytes, dict[str, bytes]]:
    """Return the head and the parts of a record as version 1.0. Raises ValueError, KeyError or TypeError if it is
    damaged."""
    job = msgspec.json.decode(head)
    job.update(version=[1, 0], watermark=job.pop("known"), backoff=job.pop("calm"))
    job["spec"]["timing"] = {_TIMING.get(name, name): value for name, value in job["spec"]["timing"].items()}
    kinds: dict[str, tuple[str, Callable[[Any], Any]]] = {
        "nodes": ("nodes", lambda rows: [_node(row) for row in rows]),
        "gone": ("gone", lambda rows: [{"uid": uid, "departure": _named(_DEPARTURE, rest)} for uid, *rest in rows]),
        "seats": ("seats", lambda rows: [_named(_SEAT, row) for row in rows]),
        "marks": ("marks", lambda row: _named("round_uid ends given_up unreachable", [job["round"]["uid"], *row])),
        "evidence": ("round_causes", lambda rows: [_cause(row) for row in rows]),
        "causes": ("causes", lambda rows: _named("last ending", [row and _cause(row) for row in rows])),
        "fences": ("unreachable_waits", lambda rows: [_named("uid name round_uid bound_s", row) for row in rows]),
    }
    pieces: dict[str, list[bytes]] = {}
    for name in sorted(parts, key=lambda name: int(name.partition("+")[2] or 0)):
        pieces.setdefault(name.partition("+")[0], []).append(parts[name])
    translated = {}
    for name, data in pieces.items():
        old_kind, slash, number = name.partition("/")
        kind, translate = kinds[old_kind]
        translated[kind + slash + number] = msgspec.json.encode(translate(msgspec.json.decode(b"".join(data))))
    return msgspec.json.encode(job), translated


def store_records(records: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the records of a job's store in today's format. Only remembered calls differ. Raises ValueError."""
    return {name: _calls(data) if name[:2] == "o/" and data[:2] == b"[[" else data for name, data in records.items()}


def _calls(data: bytes) -> bytes:
    calls = []
    for op_id, what, key, result in msgspec.json.decode(data, type=list[tuple[str, str, str, int | tuple[str] | None]]):
        outcome = {"bytes": result[0]} if isinstance(result, tuple) else {"number": result}
        calls.append({"id": op_id, "what": what, "key": key, **outcome})
    return msgspec.json.encode(calls)


def _named(fields: str, row: Sequence[Any]) -> dict[str, Any]:
    return dict(zip(fields.split(), row, strict=True))


def _node(row: Sequence[Any]) -> dict[str, Any]:
    node = _named(_NODE, row)
    node["leaving"] = node["leaving"] and _named(_DEPARTURE, node["leaving"])
    if node["worker_group"]:
        workers = node["worker_group"] = _named("round_uid round phase alive", node["worker_group"])
        workers["phase"] = workers["phase"].replace("fenced", "lease expired")
    return node


def _cause(row: Sequence[Any]) -> dict[str, Any]:
    cause = _named("kind after_s text uid name failure", row)
    cause["failure"] = cause["failure"] and _named(_FAILURE, cause["failure"])
    return cause
