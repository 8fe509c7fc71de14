"""What each part of a launcher gets from it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from rdzv.node.agent import facts, orders
from rdzv.node.agent.state import Agent
from rdzv.node.cli.options import Options
from rdzv.node.output.console import Console
from rendezvousd.common import aio

if TYPE_CHECKING:
    from rdzv.node.connection.session import Session


class NodeContext(NamedTuple):
    """The constant settings of a launcher, and the ways in which its parts read the agent, report facts and print."""

    options: Options
    environ: dict[str, str]  # for the workers; later changes to this process's environment do not count
    uid: str
    tasks: aio.TaskGroup
    console: Console
    exit: asyncio.Future[orders.Exit]  # has its result when the agent has ordered the exit
    has_started: Callable[[], bool]  # the start-up is over, so the next three may be called
    agent: Callable[[], Agent]
    session: Callable[[], Session]
    apply: Callable[[facts.Fact], None]
    apply_soon: Callable[[facts.Fact], None]  # keeps the fact until the start-up is over
    warn: Callable[[str], None]
    inform: Callable[[str], None]
