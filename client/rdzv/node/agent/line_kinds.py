"""What a line of a launcher is about. `rdzvrun --hosts` merges lines by their kinds, and never by their wording."""

from __future__ import annotations

import enum


class LineKind(enum.Enum):
    OF_NODE = "of node"
    OF_JOB = "of job"  # all nodes print it
    DETAIL = "detail"  # continues the line before
    SHOWN_ABOVE = "shown above"  # a detail that refers to a traceback in this node's output
    RUN_ID = "run id"
    ROUND = "round"  # a round begins
    BREAK = "break"  # a round is over
    PEER_LEFT = "peer left"  # a round is over, because a node has left
    SPARE = "spare"
    STOPS = "stops"  # the node stops its workers after a signal
    LEFT = "left"  # the last line of a node that leaves a job which goes on
    BAD_HOST = "bad host"  # the same, because its host is bad
    OUTCOME = "outcome"  # the last line of the job
