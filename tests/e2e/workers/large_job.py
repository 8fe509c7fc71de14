"""Let a few real ranks take the ways of a job with thousands."""

from rdzv.rescue import replica_groups
from rdzv.rescue.drivers.loop import channel
from rdzv.rescue.drivers.loop.agreement import Agreement
from rdzv.state import exchange


def as_large_job():
    def refuse(*_):
        raise SystemExit("a large job has made an all-gather")

    with_long_steps()
    exchange.SMALL_JOB = 1
    exchange.Gather.attempt = refuse
    channel.CHILDREN = 2
    replica_groups.REPLICAS_MAX = 2


def with_long_steps():
    """Let a loop's step take longer than its vote, as that of a large model does."""
    close = Agreement.close

    def close_late(agreement, *, is_updated):
        if is_updated:
            agreement._channel.thread.wait(60, for_others=True)
        close(agreement, is_updated=is_updated)

    Agreement.close = close_late
