"""The names that `rendezvousd.v1.rendezvous_pb2` had in release 0.1. The bytes on the wire are the same."""

from __future__ import annotations

from collections.abc import Mapping
from operator import attrgetter
from typing import Any

TYPES = {
    "NodeState": "NodeReport",
    "Place": "DesiredState",
    "Seen": "Observed",
    "Known": "JobWatermark",
    "Held": "WorkerGroupStatus",
    "HeldPhase": "WorkerGroupPhase",
}
PHASES = {"HELD_PHASE_UNSPECIFIED": "WORKER_GROUP_PHASE_UNSPECIFIED", "FENCED": "LEASE_EXPIRED"}
FIELDS = {
    "NodeReport": {"seen": "observed", "known": "watermark", "held": "worker_group"},
    "DesiredState": {"valid_round_uid": "active_round_uid", "known": "watermark"},
    "NodeView": {"held_phase": "worker_group_phase"},
    "JobView": {"known": "watermark"},
    "Failure": {"victim_hint": "likely_secondary"},
    "Timeouts": {
        "settle_ms": "last_call_ms",
        "settle_max_ms": "last_call_max_ms",
        "grow_ms": "growth_delay_ms",
        "grow_max_ms": "growth_delay_max_ms",
    },
}
# The daemon handles thousands of these a second, and `_accept` slows them down. So their old fields can be written
# only after a program has used the old name of a type.
_FREQUENT = ("NodeReport", "DesiredState", "NodeView")


def add_old_names(module: dict[str, Any]) -> None:
    """Add the old names to the globals of the generated module."""
    for old, new in PHASES.items():
        module[old] = module[new]
        setattr(module["WorkerGroupPhase"], old, module[new])
    phases, value = module["WorkerGroupPhase"], module["WorkerGroupPhase"].Value
    phases.Value = lambda name: value(PHASES.get(name, name))
    for message, fields in FIELDS.items():
        for old, new in fields.items():
            setattr(module[message], old, property(attrgetter(new)))
        if message not in _FREQUENT:
            _accept(module[message], fields)

    def old_type(name: str) -> Any:
        if name not in TYPES:
            raise AttributeError(f"module {module['__name__']!r} has no attribute {name!r}")
        for message in _FREQUENT:
            _accept(module[message], FIELDS[message])
        _accept_phases(module["WorkerGroupStatus"])
        module.update({old: module[new] for old, new in TYPES.items()})
        return module[name]

    module["__getattr__"] = old_type


def _accept_phases(message: Any) -> None:
    """Let the constructor take the old name of a phase as a text."""
    init = message.__init__
    message.__init__ = lambda self, phase=None, **given: init(self, phase=PHASES.get(phase, phase), **given)


def _accept(message: Any, fields: Mapping[str, str]) -> None:
    """Let the constructor, assignments, HasField and ClearField take the old names of fields."""

    def by_name(method: Any) -> Any:
        return lambda self, name, *value: method(self, fields.get(name, name), *value)

    init = message.__init__
    message.__init__ = lambda self, **given: init(self, **{fields.get(name, name): it for name, it in given.items()})
    for name in ("__setattr__", "HasField", "ClearField"):
        setattr(message, name, by_name(getattr(message, name)))
