"""Nodes of one job that differ where they are usually alike. They run, and all users are warned."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.support.job_sim import JobSim

pytestmark = pytest.mark.smoke


def notice(sim: JobSim) -> str:
    assert sim.job.running is not None
    return sim.job.running.notice


def test_nodes_of_two_submissions_in_one_job_are_named() -> None:
    sim = JobSim("3")
    sim.run("a", "b", submission="4711", exclusive=False)
    sim.run("c", submission="4712", exclusive=False)
    assert notice(sim) == (
        "this job has nodes of 2 submissions: 4711 (a, b), 4712 (c); "
        "if they are different jobs, give each its own --rdzv-id"
    )
    assert sim.explanation == f"round 1 runs: 3 nodes, 3 ranks; {notice(sim)}", "the log has it too"


def test_nodes_that_run_other_scripts_are_named_while_they_do() -> None:
    sim = JobSim("1:6")
    sim.join("a", entry="train.py")
    sim.join("b", "c", "d", "e", entry="eval.py")
    sim.join("plugin")  # does not report what it runs
    sim.exchange()
    text = "not all nodes run the same script and arguments: b, c, d and 1 more differ from a"
    assert notice(sim) == text
    sim.restart()
    sim.exchange()
    assert (sim.round.number, notice(sim)) == (2, text)
    for node in sim.nodes[2:]:
        sim.kill(node)
    sim.exchange()
    assert notice(sim) == "not all nodes run the same script and arguments: b differs from a"
    sim.kill(sim.nodes[1])
    sim.exchange()
    assert notice(sim) == ""


def test_two_hosts_that_announce_one_address_are_named() -> None:
    sim = JobSim("4")
    nodes = [*sim.start("a", host="10.0.0.1"), *sim.start("b", host="10.0.0.2")]
    nodes += [*sim.start("c", "d", host="10.0.0.3")]  # two launchers on one host
    for node in nodes:
        assert node.offer is not None
        node.offer = replace(node.offer, address="10.0.0.3" if node.name in "cd" else "10.0.0.9")
    for node in nodes:
        sim.report(node)
    assert notice(sim) == (
        "a, b announce the same address: 10.0.0.9; they connect from 10.0.0.1, 10.0.0.2; "
        "give each its own --local-addr, or none"
    )
