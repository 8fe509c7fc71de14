"""A node that is lost because its launcher got no CPU time says so."""

from __future__ import annotations

from pathlib import Path

from rdzv.node.agent.model import Cause
from rdzv.node.agent.orders import LogLine, Topic
from rdzv.node.launcher.cpu_wait import CpuWait


def line(kind: str = "NODE_LOST", node_uid: str = "me") -> LogLine:
    return LogLine(Topic.CAUSE, "round 1 is over", Cause(kind=kind, node_uid=node_uid))


def test_only_the_loss_of_this_node_is_explained_and_only_by_a_long_wait(tmp_path: Path) -> None:
    schedstat = tmp_path / "schedstat"
    schedstat.write_text("7000000 90000000000 12\n")
    wait = CpuWait(str(schedstat))
    assert wait.explained(line(), "me") == line(), "nothing is known yet"
    wait.look()
    schedstat.write_text("8000000 91000000000 13\n")
    assert wait.explained(line(), "me") == line(), "the host is only a little busy"
    schedstat.write_text("9000000 102400000000 14\n")
    assert "\n  this launcher waited 12 s for a CPU" in wait.explained(line(), "me").text
    for other in (line(node_uid="peer"), line(kind="WORKER_FAILED"), LogLine(Topic.NEWS, "the daemon is back")):
        assert wait.explained(other, "me") == other
    schedstat.unlink()
    assert wait.explained(line(), "me") == line()


def test_this_kernel_counts_waits() -> None:
    assert CpuWait()._total_s() > 0
