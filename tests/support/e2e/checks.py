"""Reads from consoles whether the resumes of a job were checked, and what they may cost."""

import re
from collections.abc import Iterable

SAME = "the same as before the failure"


def assert_checked(text: str) -> None:
    assert SAME in text
    assert "resume differs" not in text


def unused_snapshots(text: str) -> int:
    """Return how many snapshots the job has given up, because the script has changed a tensor during their copy.

    A failure right after such a line repeats one more step. On a busy machine, copies take long enough for that.
    """
    return text.count("so that snapshot is not used")


def unchecked(consoles: Iterable[str]) -> set[str]:
    """Return the trainings that have resumed, and have never compared a step. Each begins with `training NAME`."""
    resumed = set()
    checked = set()
    for text in consoles:
        present = last_resumed = ""
        for line in text.splitlines():
            if found := re.search(r"(?:^|\] ?)training (\S+)$", line):
                present = found[1]
            elif re.search("resuming from the (rescue|snapshot)", line):
                assert present, "the worker has not named its training"
                last_resumed = present
                resumed.add(present)
            elif SAME in line:  # the next training may have begun meanwhile
                checked.add(last_resumed or present)
                last_resumed = ""
    return resumed - checked
