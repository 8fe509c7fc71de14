"""Typical options and assignments of a node, and a check of its lines."""

from __future__ import annotations

from rdzv.node.agent.model import Assignment
from rdzv.node.cli.options import parse
from rdzv.node.output.console import wrapped


def options(*argv, args=(), **environ):
    return parse([*argv, "-m", "train", *args], environ)


PREFIX = "[node-abc] "
SEAT = Assignment(
    round=12, round_uid="r", group_rank=7, group_size=8, first_rank=56, slots=8, world_size=64,
    role_first_rank=56, role_world_size=64, restart_count=2, max_restarts=3, master_addr="10.20.30.40",
    master_port=40123, master_offer_id="o",
)  # fmt: skip


def fits(text: str) -> None:
    for line in text.splitlines():
        *others, last = wrapped(line, 80 - len(PREFIX))
        assert len(PREFIX + last) <= 80
        assert [part for part in others if part[-1] not in ";:"] == []


ASSIGNED = Assignment(
    round=3,
    round_uid="round-uid",
    group_rank=1,
    group_size=2,
    first_rank=4,
    slots=2,
    world_size=6,
    role_first_rank=1,
    role_world_size=3,
    restart_count=2,
    max_restarts=5,
    master_addr="10.0.0.1",
    master_port=1234,
    master_offer_id="offer",
    store_generation="generation",
)
