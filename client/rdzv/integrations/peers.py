"""Refuse to train with workers whose callbacks are of an incompatible release. See rendezvousd.common.releases.

0.2 makes no collective and never adapts the batch. In 0.3, a Trainer broadcasts a tuple when it is created, and
Lightning resumes and drains at other places. Those releases check nothing, so the newer node leaves.
"""

from __future__ import annotations

import os

import rendezvousd
from rdzv import worker
from rdzv.integrations.global_batch import Batch
from rendezvousd.common.releases import CALLBACKS_SINCE, numbers


class MixedReleasesError(Exception):
    """Another node has an incompatible release. rdzvrun knows this name, and leaves the job."""


def check_peers() -> None:
    """Raise MixedReleasesError if the launcher knows of such a node. Call it before the callback's first collective."""
    release, _, name = os.environ.get(worker.OLDEST_NODE, "").partition(" ")
    if (numbers(release) or CALLBACKS_SINCE) < CALLBACKS_SINCE:
        raise _mixed(f"node {name}", release)


def received_batch(value: object) -> Batch | None:
    """Return the batch that rank 0 has sent. Raises MixedReleasesError: an older daemon reports no releases."""
    if value is None or isinstance(value, Batch):
        return value
    raise _mixed("the node of rank 0", "0.3")


def _mixed(node: str, release: str) -> MixedReleasesError:
    return MixedReleasesError(
        f"this node has release {rendezvousd.__version__}, and {node} has release {release}; with RendezvousCallback, "
        "they cannot share a job: stop all its nodes, and start them with the same release"
    )
