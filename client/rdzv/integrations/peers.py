"""Refuse to train with workers whose callbacks are of an incompatible release. See rendezvousd.common.releases.

0.2 makes no collective and never adapts the batch. In 0.3, a Trainer broadcasts a tuple when it is created, and
Lightning resumes and drains at other places. Those releases check nothing, so the newer node leaves.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from operator import getitem

import rendezvousd
from rdzv.api import worker
from rdzv.integrations.global_batch import Batch
from rendezvousd.common.releases import CALLBACKS_SINCE, cannot_mix, is_before


class MixedReleasesError(Exception):
    """Another node has an incompatible release. rdzvrun knows this name, and leaves the job."""


def check_peers() -> None:
    """Raise MixedReleasesError if the launcher knows of such a node. Call it before the callback's first collective."""
    release, _, name = os.environ.get(worker.OLDEST_NODE, "").partition(" ")
    if is_before(release, CALLBACKS_SINCE):
        raise _mixed(f"node {name}", release)


class _Deferred:
    """Unpickles as the result of a call."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        return self._call


def batch_to_send(batch: Batch | None) -> object:
    """Return a value that unpickles as `batch`, but in release 0.3 raises a KeyError that names both releases.

    At a daemon before 0.5, rank 0 cannot learn of such a worker, which would fail with a TypeError.
    """
    why = cannot_mix("0.3", "the node of rank 0", rendezvousd.__version__, "RendezvousCallback")
    is_compatible = _Deferred(hasattr, Batch, "from_json")  # since 0.4
    return _Deferred(getitem, {"": batch}, _Deferred(getitem, (why, ""), is_compatible))


def received_batch(value: object) -> Batch | None:
    """Return the batch that rank 0 has sent. Raises MixedReleasesError: an older daemon reports no releases."""
    if value is None or isinstance(value, Batch):
        return value
    raise _mixed("the node of rank 0", "0.3")


def _mixed(node: str, release: str) -> MixedReleasesError:
    return MixedReleasesError(cannot_mix(rendezvousd.__version__, node, release, "RendezvousCallback"))
