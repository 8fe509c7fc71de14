"""Read the explanations of daemons before 0.12, which send no kind. No other file matches the wording of a daemon.

These texts are those of released daemons, so they never change.
"""

from __future__ import annotations

import re

from rendezvousd.common.explanations import About
from rendezvousd.common.verdicts import OUTAGE


def about_node(text: str, node_name: str, *, is_spare: bool) -> About:
    """Return what the explanation for a node is about."""
    signs = {
        About.NO_ROOM: is_spare and text.startswith("job "),
        About.BEHIND_JOB: "; this node waits until its " in text,
        About.OWN_UNFIT: text.startswith("round ") and f"; {node_name} is unfit" in text,
        About.ALL_LOST: text.startswith("this job's nodes were lost"),
        About.OUTAGE: text.startswith(OUTAGE),
        About.ROUTINE: text.startswith("waiting for "),
        About.ALONE: text.startswith("1 of "),
    }
    return next((kind for kind, has_sign in signs.items() if has_sign), About.OTHER)


def about_job(text: str) -> About:
    """Return what the explanation in the view of a job is about, as far as rdzvctl needs it."""
    signs = {
        About.HEALTH_CHECKS: "waiting for health checks" in text,
        About.NO_SEGMENT: "fill no segment" in text,
        About.LACKS_PART: "; missing: " in text or "; only services " in text,
    }
    return next((kind for kind, has_sign in signs.items() if has_sign), About.OTHER)


def cause_at(text: str) -> int:
    """Return where the explanation begins to repeat why the last round broke. 0: nowhere."""
    found = re.search(r"; round \d+ broke because ", text)
    return found.start() if found else 0


def is_final(text: str) -> bool:
    """Return whether the cause in an explanation is final."""
    return not text.endswith("(not final yet)")


def growth_needs(of_spares: str) -> str:
    """Return what spares lack to join the round. Empty: nothing."""
    return of_spares.partition("cannot grow yet, because ")[2].partition(";")[0]
