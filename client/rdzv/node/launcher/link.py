"""The link between the members of a round, for the time without a daemon. rdzv.node.agent.membership.signs decides."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from rdzv.compat.swallowed import suppress
from rdzv.net.exchange import ask
from rdzv.node.agent import facts
from rdzv.node.agent.membership import signs
from rdzv.node.agent.orders import AskFirstNode
from rdzv.node.agent.state import Agent
from rendezvousd.common import aio


class MemberLink:
    """The words are those of `JobWork.link` in rendezvous.proto."""

    def __init__(
        self, tasks: aio.TaskGroup, agent: Callable[[], Agent | None], apply: Callable[[facts.Fact], None]
    ) -> None:
        self._tasks, self._agent, self._apply = tasks, agent, apply
        self._now = asyncio.get_running_loop().time
        self._asking: asyncio.Task[None] | None = None
        self._failures = 0  # each one moves on to the next address

    def ask(self, order: AskFirstNode) -> None:
        if order.link.paths and (self._asking is None or self._asking.done()):
            self._asking = self._tasks.create_task(self._ask(order))

    def answer(self, words: Sequence[str]) -> Sequence[str]:
        """Raises ValueError."""
        round_uid, group_rank, has_succeeded = words
        if self._agent() is None:
            return ()
        self._apply(
            facts.MemberAsked(round_uid=round_uid, group_rank=int(group_rank), has_succeeded=has_succeeded == "1")
        )
        agent = self._agent()
        assert agent is not None
        asked_at, all_succeeded = signs.answer(agent, round_uid)
        return str(-1 if asked_at is None else round(1000 * (self._now() - asked_at))), str(int(all_succeeded))

    async def _ask(self, order: AskFirstNode) -> None:
        paths, sent_at = order.link.paths, self._now()
        question = (order.round_uid, str(order.group_rank), str(int(order.has_succeeded)))
        words = await ask(paths[self._failures % len(paths)], order.link.key, question)
        self._failures += not words
        with suppress(ValueError):
            age_ms, all_succeeded = map(int, words)
            asked_at = None if age_ms < 0 else sent_at - age_ms / 1000
            self._apply(
                facts.FirstNodeAnswered(
                    round_uid=order.round_uid, all_asked_at=asked_at, all_succeeded=bool(all_succeeded)
                )
            )
