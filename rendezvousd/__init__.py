"""The rendezvous daemon.

These words of the source are not in docs/reference/glossary.md:

arbiter     the etcd or the folder that decides which daemon leads
baton       the file in such a folder; the daemon that has renamed it last leads
hint        the leader's address, as the arbiter publishes it
offer       a node's promise that it is ready for the next round
seal        to fix the nodes and ranks of a round
submission  one `sbatch`, `kubectl apply` or the like
tenure      the time in which one daemon leads
tombstone   the record that a launcher has left for good
watermark   the greatest round and restart count that a node was ever sent
"""

from __future__ import annotations

from typing import Any


def __getattr__(name: str) -> Any:
    if name == "__version__":
        from rendezvousd.common.releases import VERSION

        return VERSION
    raise AttributeError(f"module 'rendezvousd' has no attribute {name!r}")
