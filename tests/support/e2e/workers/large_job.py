"""Let a few real ranks take the ways of a job with thousands."""

from rdzv.rescue.worker import replica_groups
from rdzv.rescue.worker.drivers.loop import channel
from rdzv.rescue.worker.drivers.loop.agreement import Agreement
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
    """Let a loop's vote end early in its step, as it does with a large model."""
    submit = Agreement.submit

    def submit_and_wait(agreement, boundary):
        submit(agreement, boundary)
        agreement._channel.thread.wait(60, for_others=True)

    Agreement.submit = submit_and_wait
