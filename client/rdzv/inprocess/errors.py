"""The exceptions of recovery inside the process."""

from __future__ import annotations

from rdzv.api.worker import StateLostError

__all__ = ["RoundBroken", "StateLostError"]


class RoundBroken(BaseException):
    """This round is over, because a worker or node has failed, joined or left. The next one follows.

    It does not derive from Exception, so a script that catches all errors of a step does not catch it.
    """
