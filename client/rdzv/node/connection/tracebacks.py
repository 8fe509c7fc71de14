"""Send only the failures that may be a root cause, and the text of each once on a stream."""

from __future__ import annotations

from rdzv.node.agent.model import Assignment, DesiredState, WorkerGroup
from rdzv.node.agent.urgency import SMALL_ROUND_MAX
from rendezvousd.common.verdicts import error_of
from rendezvousd.v1 import rendezvous_pb2 as pb


class SentTracebacks:
    """The failures whose texts one stream has carried.

    A daemon takes the text from the first report of a failure. One that recovers a round without memory reads only the
    last report of each node. So a text is repeated until the daemon shows that it has the round.
    """

    def __init__(self) -> None:
        self._known_round = ""
        self._broken_round = ""  # the last one that the daemon knows as broken, or has been sent a failure of
        self._sent: set[tuple[str, int, int, int]] = set()

    def received(self, desired: DesiredState, group: WorkerGroup | None) -> None:
        """Note a reply, before the agent applies it. `group` is that of the node's present report."""
        status = desired.status
        if isinstance(status, Assignment) and (group is None or group.round_uid != status.round_uid):
            self._known_round = status.round_uid
        elif desired.cause is not None and not desired.active_round_uid:
            self._known_round = self._broken_round = desired.watermark.round_uid

    def is_news(self, group: WorkerGroup | None) -> bool:
        """Return whether these workers have failed in a round that the daemon may take for a running one."""
        return group is not None and bool(group.failures) and group.round_uid != self._broken_round

    def leave_out(self, group: pb.WorkerGroupStatus) -> bool:
        """Remove the texts that the daemon has from a message. Return whether the next message can be shorter."""
        if group.assignment.group_size > SMALL_ROUND_MAX:
            _drop_later_victims(group)
        round_uid = group.assignment.round_uid
        if group.failures:
            self._broken_round = round_uid
        is_known = round_uid == self._known_round
        earlier = self._sent
        self._sent = set()
        for failure in group.failures:
            key = (round_uid, failure.rank, failure.pid, failure.age_ms)
            self._sent.add(key)
            if is_known and key in earlier:
                failure.ClearField("text")
                failure.ClearField("preceding")
        return is_known and any(failure.text for failure in group.failures)


def _drop_later_victims(group: pb.WorkerGroupStatus) -> None:
    """Keep only the first secondary failure with each error. The daemon would rank the others behind it."""
    errors: set[tuple[str, int]] = set()
    for failure in list(group.failures):
        if not failure.likely_secondary:
            continue
        error = (failure.kind, error_of(failure.text, failure.exit_code, failure.signal))
        if error in errors:
            group.failures.remove(failure)
        errors.add(error)
