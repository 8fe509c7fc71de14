"""Describe one step of the agent in a line, for `--log-level=debug`."""

from __future__ import annotations

import enum
from collections.abc import Sequence

from msgspec import Struct

from rdzv.node.agent.facts import DesiredStateReceived, Fact, Surveyed
from rdzv.node.agent.model import Assignment
from rdzv.node.agent.orders import LogLine, Order, SendReport
from rendezvousd.common.text import headline

VALUE_MAX = 160  # characters
_LEFT_OUT = ("round_uid", "key", "preceding")


def describe(fact: Fact, orders: Sequence[Order]) -> str:
    """Return the debug line "fact -> orders" for one step of the agent. Empty: the step has given no orders except
    console lines."""
    decided = [_brief(order) for order in orders if not isinstance(order, LogLine)]
    return f"{_brief(fact)} -> {', '.join(decided)}" if decided else ""


def _brief(value: object) -> str:
    match value:
        case SendReport():
            return "SendReport(at once)" if value.at_once else "SendReport(with the heartbeat)"
        case DesiredStateReceived(desired_state=desired):
            return f"DesiredState({_brief(desired.status)}: {desired.explain})"
        case Assignment():
            return f"seat {value.group_rank} in round {value.round}"
        case Surveyed():
            return "Surveyed()"
        case Struct():
            defaults = dict(zip(reversed(value.__struct_fields__), reversed(value.__struct_defaults__), strict=False))
            names = [name for name in value.__struct_fields__ if getattr(value, name) != defaults.get(name)]
            parts = [f"{name}={_brief(getattr(value, name))}" for name in names if name not in _LEFT_OUT]
            return f"{type(value).__name__}({', '.join(parts)})"
        case enum.Enum():
            return value.name
        case float():
            return f"{value:.3f}"
        case str():
            return repr(headline(value)[:VALUE_MAX])
        case _:
            return repr(value)[:VALUE_MAX]
