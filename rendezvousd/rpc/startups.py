"""GetStartups: where the last start of a job's workers has spent its time."""

from __future__ import annotations

import heapq

from rendezvousd.common.model import Resumed
from rendezvousd.engine.actor import Engine
from rendezvousd.rpc.bounds import NUMBER_MAX, cut
from rendezvousd.v1 import rendezvous_pb2 as pb

NODES_MAX = 100
TEXT_BYTES = 256
CHECK_BYTES = 1024
_LEARNS = ("waiting", "learning", "learned")


def get_startups(engine: Engine, run_id: str) -> pb.GetStartupsReply:
    """Return the reports of the slowest nodes of the newest round, and then those of spares."""
    nodes = engine.job_entry(run_id).job.nodes.values()
    found = [(pb.Startup.FromString(data), it.name) for it in nodes if (data := engine.last_startup(run_id, it.uid))]
    reply = pb.GetStartupsReply(node_count=len(found))
    for startup, name in heapq.nlargest(NODES_MAX, found, key=lambda it: (it[0].round, _own_ms(it[0]))):
        startup.learning = cut(startup.learning, TEXT_BYTES, one_line=True)
        startup.check = cut(startup.check, CHECK_BYTES, one_line=True)
        for it in startup.not_preloaded:
            it.package, it.reason = (cut(text, TEXT_BYTES, one_line=True) for text in (it.package, it.reason))
        reply.nodes.add(node_name=name, startup=startup)
    return reply


def note_startup(engine: Engine, run_id: str, data: bytes) -> None:
    """Add the phases of a node's serialised Startup to the job's history."""
    startup = pb.Startup.FromString(data)
    phases = {
        it.name.removesuffix("_ms"): min(ms, NUMBER_MAX) for it, ms in startup.ListFields() if it.name.endswith("_ms")
    }
    check = cut(startup.check, CHECK_BYTES, one_line=True)
    resumed = Resumed(
        step=min(startup.resumed_step, NUMBER_MAX), check=check, differs=startup.differs, compared=startup.compared
    )
    engine.history.started(run_id, startup.round, phases, resumed)


def restart_s(data: bytes) -> float:
    """Return how long a restart would take by this serialised Startup, without the wait for other nodes.

    A node's first start has waited for imports that its zygote keeps, so those do not count.
    """
    startup = pb.Startup.FromString(data)
    is_first_fork = startup.HasField("imports_ms") and not startup.HasField("stop_ms")
    if not is_first_fork:
        return (_own_ms(startup) + startup.first_step_ms) / 1000
    imports_ms = startup.imports_ms
    if startup.learning in _LEARNS:
        imports_ms = min(imports_ms, sum(package.cost_ms for package in startup.not_preloaded))
    return (imports_ms + startup.first_step_ms) / 1000


def _own_ms(it: pb.Startup) -> int:
    """Return the time of the phases in which a node does not wait for others."""
    return it.stop_ms + it.start_ms + it.imports_ms
