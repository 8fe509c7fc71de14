"""Let a few real ranks take the ways of a job with thousands."""

from rdzv.rescue import replica_groups
from rdzv.rescue.drivers.loop import channel
from rdzv.state import exchange


def as_large_job():
    def refuse(*_):
        raise SystemExit("a large job has made an all-gather")

    exchange.SMALL_JOB = 1
    exchange.Gather.attempt = refuse
    channel.CHILDREN = 2
    replica_groups.REPLICAS_MAX = 2
