"""The record that describes one scheduler."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple


class Scheduler(NamedTuple):
    """The variables that a scheduler sets for a job. A field stays empty if the scheduler has no such variable."""

    job_id: str = ""  # the same on all nodes, and in all attempts of the job
    # Returns the job's id and its attempt. It replaces `job_id` if one variable is not enough.
    read_job: Callable[[Mapping[str, str]], tuple[str, str]] | None = None
    host_counts: tuple[str, ...] = ()  # each has a number of hosts of the allocation
    host_file: str = ""  # has the path of a file with one line for each slot
    host_slots: str = ""  # lists each host, followed by its number of slots
    node_index: str = ""  # 0 on the first host
    own_variables: str = ""  # a pattern for those that `rdzvrun --hosts` must not send to another host


def count(environ: Mapping[str, str], name: str) -> int:
    """Return the whole number in the variable `name`. 0: it is unset, or has another text."""
    text = environ.get(name, "").strip()
    return int(text) if text.isdecimal() and len(text) < 10 else 0
