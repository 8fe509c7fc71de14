"""The result of a self-test, and how it is printed. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rendezvousd.common.text import listed

FILES = "RENDEZVOUSD_SELF_TEST"  # the variable with the paths of the files that the launcher shares with its workers
FILE_NAMES = ("node", "rows", "killed", "folder", "start")
FOUND_FAULT = 86  # the exit code of a worker after a failed step, which ends the job
STEP_S = 20.0  # the limit for one step, without a sign of progress
START_S = 120.0  # the same for the first start of CUDA and of NCCL, which load their kernels in silence
LONGEST_S = 600.0  # for a step that shows progress

HEALTH, PORTS, ALL_REDUCE, NETWORK = "health", "ports", "all-reduce", "network"
WITHIN, BETWEEN = "in-node", "node-pairs"
OF_RECOVERY = ("shards", "rescue", "restart", "in-process")
SHARDS, RESCUE, RESTART, IN_PROCESS = OF_RECOVERY
STEPS = (HEALTH, PORTS, ALL_REDUCE, NETWORK, WITHIN, BETWEEN, *OF_RECOVERY)
CURE = "setting"  # a step only if the all-reduce has failed
OK, WARNING, FAILED, SKIPPED = "ok", "WARNING", "FAILED", "skipped"
SOCKETS = "Socket"  # NCCL's name of that network
VERSIONS = "versions"
TESTED = "tested"  # the nodes of the test, if the job may have more


@dataclass(frozen=True, slots=True)
class Row:
    """The result of one step, for all nodes."""

    step: str
    result: str
    seconds: float | None
    text: str


def versions(by_node: Mapping[str, str]) -> str:
    """Return one line for each set of versions, with its nodes if they differ."""
    nodes = defaultdict(list)
    for name, text in by_node.items():
        nodes[text].append(name)
    return "\n".join(text if len(nodes) == 1 else f"{listed(names)}: {text}" for text, names in nodes.items())


def health(workers: Sequence[Mapping[str, Any]], nodes: Sequence[Mapping[str, Any]]) -> Row:
    faults = [f"{it['name']}: {text}" for it in nodes for text in it["faults"]]
    faults += [f"{it['name']}: {it['problem']}" for it in workers if it["problem"]]
    if len({it["backend"] for it in nodes}) > 1:
        faults += [
            f"{it['name']}: torch finds no GPU, unlike on other nodes" for it in nodes if it["backend"] == "gloo"
        ]
    if faults:
        return Row(HEALTH, FAILED, None, listed(faults, separator="; "))
    checks = " or ".join(dict.fromkeys(it["checks"] for it in nodes))
    warnings = [f"{it['name']}: {text}" for it in nodes for text in it["warnings"]]
    text = f"{len(nodes)} node{'s' if len(nodes) > 1 else ''} with {checks}"
    return Row(HEALTH, OK, None, f"{text}; {listed(warnings, separator='; ')}" if warnings else text)


def network(workers: Sequence[Mapping[str, Any]], nodes: Sequence[Mapping[str, Any]]) -> Row:
    """`workers`: their outcomes of a trial with all nodes. Only a job of several nodes uses the network."""
    by_node = {worker["name"]: worker["network"] for worker in workers if worker["network"]}
    if not by_node:
        why = "NCCL has named none" if nodes[0]["backend"] == "nccl" else "it needs NCCL"
        return Row(NETWORK, SKIPPED, None, why)
    idle = {node["name"]: node["rdma_ports"] for node in nodes if by_node.get(node["name"]) == SOCKETS}
    idle = {name: ports for name, ports in idle.items() if ports}
    if len(nodes) == 1 or not idle:
        return Row(NETWORK, OK, None, f"NCCL uses {'; '.join(versions(by_node).splitlines())}{_gpu_direct(workers)}")
    port = next(iter(next(iter(idle.values()))))
    text = f"NCCL uses sockets on {listed(list(idle))}, beside the active RDMA port {port}"
    advice = "check NCCL_NET, NCCL_IB_DISABLE, NCCL_IB_HCA, libibverbs and /dev/infiniband"
    return Row(NETWORK, WARNING, None, f"{text}; {advice}")


def _gpu_direct(workers: Sequence[Mapping[str, Any]]) -> str:
    """Return the end of a sentence. Empty: no worker has connected to another node."""
    direct = {worker["name"] for worker in workers if worker["is_direct"]}
    others = sorted({worker["name"] for worker in workers if worker["is_direct"] is False} - direct)
    if not direct:
        return ", without GPUDirect RDMA" if others else ""
    return f", with GPUDirect RDMA except on {listed(others)}" if others else ", with GPUDirect RDMA"


def table(rows: Sequence[Row], problem: str, own_versions: str) -> tuple[str, bool]:
    """Return the text for users, and whether the test has passed. `problem`: why the job has failed; empty: it has not.
    `own_versions`: of this node, in case that the others are unknown."""
    found = {row.step: row for row in rows}
    missing = [step for step in STEPS if step not in found]
    if missing and not any(row.result == FAILED for row in rows):
        found[missing[0]] = Row(missing[0], FAILED, None, problem or "the job has ended before this step")
    steps = [found.get(step, Row(step, SKIPPED, None, "")) for step in STEPS]
    if CURE in found:
        steps.insert(STEPS.index(NETWORK) + 1, found[CURE])
    lines = [
        f"{row.step:<10}  {row.result:<7}  {'' if row.seconds is None else f'{row.seconds:.2f} s':>7}  {row.text}"
        for row in steps
    ]
    faults = [row.text for row in steps if row.result == FAILED] or ([problem] if problem else [])
    passed = f"self-test passed on {found[TESTED].text}" if TESTED in found else "self-test passed"
    if warnings := [row.text for row in steps if row.result == WARNING]:
        passed += f", but {warnings[0]}"
    verdict = f"self-test failed: {faults[0]}" if faults else passed
    if CURE in found and found[CURE].result == OK:
        verdict += f"; {found[CURE].text}"
    heading = f"{'STEP':<10}  {'RESULT':<7}  {'TIME':>7}  DETAILS"
    known = found[VERSIONS].text if VERSIONS in found else own_versions
    return "\n".join(line.rstrip() for line in (heading, *lines, known, verdict)) + "\n", not faults
