"""The rendezvous daemon.

Each of these imports only those below it:

cli.py            the command `rendezvousd`
app/              the process: its start and its end
leader/           which daemon leads, and its term
http/             the page and the metrics
rpc/              the gRPC server
engine/           the actor that owns all jobs
backends/         where jobs are stored
config/           the daemon's options
logging_setup.py  its log
core/             all decisions about a job, as pure functions
common/           what the daemon shares with its clients
v1/               the messages of the protocol
etcd_pb/          those of etcd
standard_pb/      those of gRPC's standard services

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
