"""The reasons for which the daemon declines a request. rpc/status.py maps each to its gRPC code."""

from __future__ import annotations


class Refusal(Exception):
    """The daemon understood the request and declines it. Never raised for a bug."""


class NotLeader(Refusal):
    """Another daemon leads. Retry there."""


class StillLearning(Refusal):
    """This daemon has just started and does not know yet what ran before. Retry."""


class NoSuchJob(Refusal):
    """There is no job with this name, or it is not the one that the caller meant. Do not retry."""


class NotServed(Refusal):
    """This daemon cannot serve this job: its record cannot be read, or there was a fault. Other jobs are served. A node
    with workers of this job retries, because another or a repaired daemon may serve it."""


class NoRoom(Refusal):
    """This daemon or its backend has no room now for another job, call or write. Retry."""


class NotStored(Refusal):
    """The daemon's state folder cannot be written, so the change was not made."""


class NoSuchNode(Refusal):
    """The job has no such node."""


class NotRunning(Refusal):
    """The job has no running round."""


class LimitExceeded(Refusal):
    """A limit of this daemon is reached. The text names it."""


class BadRequest(Refusal):
    """A value is invalid. The text names it and what is expected."""


class Forbidden(Refusal):
    """The token of the caller is not for this job, or the job belongs to another user."""


class RoundOver(Refusal):
    """The round that the caller belongs to is over."""


class StoreLost(Refusal):
    """The store has lost its content since the caller received this generation."""


class WrongKind(Refusal):
    """The value has the wrong type for this call."""


class WaitTimedOut(Refusal):
    """A wait took longer than its timeout."""


class QueueEmpty(Refusal):
    """The queue is empty, and the call does not wait."""
