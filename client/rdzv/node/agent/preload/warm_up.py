"""Keep a new node out of a running job until its zygote has learned the script's imports (Warm up)."""

from __future__ import annotations

from rdzv.node.agent import messages
from rdzv.node.agent.model import Waiting
from rdzv.node.agent.orders import LogLine, Topic
from rdzv.node.agent.state import Agent, Step
from rendezvousd.common.model import WaitReason

WARM_UP_S = 60.0  # the longest time that a new node learns before it joins a running job


def follow(agent: Agent, now: float) -> Step:
    """Set `warms_up`, which takes back the offer, if the daemon is about to break a running round for this new node
    while its zygote still learns the script's imports. It needs no timer, because each reply to a heartbeat runs it
    again.

    Rule "Warm up": A new node takes back its offer if a running round would be broken for it while its zygote learns,
    for a minute at most.
    Why: The other nodes can train instead of waiting for its imports.
    Checked in tests/node/unit/agent/preload/test_learned_imports.py.
    """
    desired, since = agent.desired_state, agent.preload.learns_since
    status = desired.status if desired is not None and desired.active_round_uid else None
    if not isinstance(status, Waiting) or since is None or now >= since + WARM_UP_S or agent.inprocess.set_up.uid:
        return (agent.with_preload(warms_up=False) if agent.preload.warms_up else agent), []
    assert desired is not None
    if (
        agent.preload.warms_up
        or status.reason is not WaitReason.GROWING
        or not 0 < status.left_s <= desired.lease_s / 3
    ):
        return agent, []
    return agent.with_preload(warms_up=True), [LogLine(Topic.NEWS, messages.warming_up(since + WARM_UP_S - now))]
