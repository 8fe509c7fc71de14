"""The versions of the messages between workers, which decide whether nodes of two releases can share a job.

rdzv.rounds()   has no version. Each release since 0.2 keeps the messages of the earlier ones
the callbacks   CALLBACKS_SINCE. Only a worker knows whether its script uses them, so rdzv.integrations.peers checks it
--rescue        RESCUE_WIRE. It is an option of the launcher, so rendezvousd.core.rules.releases checks it
"""

from __future__ import annotations

import functools
import re
from typing import Final

# Raise it with each incompatible change of the messages between workers under --rescue. Release 0.4 has 1, and does not
# report it.
RESCUE_WIRE: Final = 7
# The first release whose nodes report that version, and whose daemon compares it and knows a job's trainings.
REPORTS_WIRE: Final = (0, 5)
# The first release whose daemon retries a refused update. An earlier one would end the job.
RETRIES_SINCE: Final = (0, 6)
# The oldest release whose callbacks for trainers make the same collectives, batches and checkpoints as these.
CALLBACKS_SINCE: Final = (0, 4)
# The name of the exception with which a worker makes its node leave the job.
MIXED_RELEASES: Final = "MixedReleasesError"


def release_of(version: str) -> str:
    """Return the release of a node that reports this version. 0.1 reports none, and 0.2 reports 0.1.0."""
    return {"": "0.1", "0.1.0": "0.2"}.get(version, version)


def numbers(release: str) -> tuple[int, int] | None:
    """Return the first two numbers of a release. None: it has none, as in a checkout that is not installed."""
    found = re.match(r"(\d{1,9})\.(\d{1,9})", release)
    return None if found is None else (int(found[1]), int(found[2]))


@functools.lru_cache(maxsize=16)  # the daemon asks for each node
def is_before(release: str, first: tuple[int, int]) -> bool:
    """Return whether a release is known to be older than `first`."""
    return (numbers(release) or first) < first


def cannot_mix(own: str, other: str, release: str, feature: str) -> str:
    """Return why a node of release `own` cannot train with the node `other`."""
    return (
        f"this node has release {own}, and {other} has release {release}; with {feature}, "
        "they cannot share a job: stop all its nodes, and start them with the same release"
    )
