"""The GetDaemon call: which daemon answers here, and its state."""

from __future__ import annotations

import rendezvousd
from rendezvousd.core.hosting.served_job import STANDING, Hosting
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.rpc.refused_nodes import RefusedNodes
from rendezvousd.rpc.status import Context
from rendezvousd.v1 import rendezvous_pb2 as pb


class DaemonInfoService:
    """Answers GetDaemon, even while another daemon leads."""

    def __init__(
        self, leader_gate: LeaderGate, backend: str, hosting: Hosting = STANDING, refused: RefusedNodes | None = None
    ) -> None:
        self._refused = refused or RefusedNodes()
        self._leader_gate = leader_gate
        self._backend = backend
        self._version = rendezvousd.__version__
        self._hosting = hosting

    async def get_daemon(self, _request: pb.GetDaemonRequest, _context: Context) -> pb.DaemonView:
        leader_gate = self._leader_gate
        view = pb.DaemonView(
            daemon_id=leader_gate.daemon_id,
            version=self._version,
            backend=self._backend,
            leads=leader_gate.leads,
            leader=leader_gate.leader,
            up_ms=int(leader_gate.up_s() * 1000),
            explain=leader_gate.explain(),
            run_id=self._hosting.run_id,
            hosted_by=self._hosting.node,
            trouble=leader_gate.trouble,
            missing_state=leader_gate.missing_state(),
            refused_nodes=self._refused.views(),
        )
        if leader_gate.leads:
            view.jobs = len(leader_gate.engine.job_entries)
            view.nodes = sum(len(job_entry.job.nodes) for job_entry in leader_gate.engine.job_entries.values())
        return view
