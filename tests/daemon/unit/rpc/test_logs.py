"""Who may read the logs of a job, and which of its nodes are asked."""

from __future__ import annotations

import pytest

from rendezvousd.common.calls import OPERATOR, SEND_LOGS
from rendezvousd.core.errors import BadRequest
from rendezvousd.rpc import logs
from rendezvousd.rpc.permissions import needed
from tests.support.job_sim import JobSim

pytestmark = pytest.mark.smoke


def test_only_an_operator_reads_logs_and_only_a_node_sends_them():
    assert (needed(f"/{OPERATOR}/GetLogs"), needed(SEND_LOGS)) == ({"operator"}, {"node"})


def test_a_large_job_needs_a_rank_and_asks_only_its_node(monkeypatch):
    sim = JobSim("3")
    sim.run(*"abc")
    assert len(logs._to_ask(sim.job, 1)) == 3, "another node may have had this rank"
    monkeypatch.setattr(logs, "NODES_MAX", 2)
    assert [node.name for node in logs._to_ask(sim.job, 1)] == ["b"]
    with pytest.raises(BadRequest, match="name a rank"):
        logs._to_ask(sim.job, None)
