"""The checks of a self-test's first round: the GPUs, the ports, the first all-reduce and the rates."""

from __future__ import annotations

import os
import platform
import socket
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from rdzv.node.self_test import cures, rates, report, trial
from rdzv.node.self_test.member import (
    Facts,
    Tester,
    backend_of,
    check_all_reduce,
    give_up,
    own_device,
    shared_file,
)
from rdzv.node.self_test.report import FAILED, LONGEST_S, OK, SKIPPED, START_S, STEP_S, WARNING, Row
from rendezvousd.common.text import listed

CONNECT_S = 3.0
PEERS_MAX = 64  # that one node connects to
# The all-reduces of a rate grow until one of them takes this long, or has the last size.
ENOUGH_S = 0.2
SIZES = {"nccl": (1 << 20, 1 << 24, 1 << 26, 1 << 28), "gloo": (1 << 20, 1 << 22, 1 << 24)}

Experiment = Callable[[torch.device], object]


def run() -> bool:
    """Run and record all checks, and end the job if one fails. Return whether all nodes can test the recovery."""
    try:
        return SelfTestChecks(Tester(_bootstrap_store(may_serve=True))).run()
    except Exception:  # noqa: BLE001  the launcher reports it as the root cause
        give_up(traceback.format_exc())


class SelfTestChecks:
    def __init__(self, member: Tester) -> None:
        self._member = member
        self._name: str = member.node["name"]
        self._nodes: list[Facts] = []
        self._ranks: dict[str, list[int]] = {}  # by node
        self._kinds: dict[str, str] = {}
        self._trials = 0
        self._start_s = START_S  # for which a trial may be silent until NCCL has started

    def run(self) -> bool:
        member = self._member
        self._check_nodes()
        self._check_first_all_reduce()
        within = member.record(self._rate_within_nodes())
        between = member.record(self._rate_between_nodes())
        if FAILED in (within.result, between.result):
            member.end_job()
        why = next(filter(None, (node["why_no_recovery"] for node in self._nodes)), "")
        if why:
            for step in report.OF_RECOVERY:
                member.record(Row(step, SKIPPED, None, why if step == report.OF_RECOVERY[0] else ""))
        return not why

    def _check_nodes(self) -> None:
        member, device = self._member, trial.run(_describe_device, {}, START_S)
        mine = {**member.node, **(device.value or {"backend": "nccl", "device": "", "torch": ""})}
        mine["versions"] += f", Python {platform.python_version()}, torch {torch.__version__}{mine['torch']}"
        mine["problem"] = device.problem and f"local rank {member.local_rank} cannot use its GPU: {device.problem}"
        mine["variables"] = {name: value for name, value in os.environ.items() if name in cures.VARIABLES}
        family = socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET
        with socket.create_server(("", 0), family=family, dualstack_ipv6=family == socket.AF_INET6) as listener:
            listener.listen(2 * PEERS_MAX)
            workers = member.share("node", {**mine, "port": listener.getsockname()[1]})
            self._note_nodes(workers)
            health = member.record(report.health(workers, self._nodes))
            ports = member.record(self._check_ports())
        if FAILED in (health.result, ports.result):
            member.end_job()

    def _note_nodes(self, workers: Sequence[Facts]) -> None:
        nodes = self._nodes = [worker for worker in workers if worker["local_rank"] == 0]
        for rank, worker in enumerate(workers):
            self._ranks.setdefault(worker["name"], []).append(rank)
        self._kinds = {node["name"]: f"{len(self._ranks[node['name']])} {node['device']}" for node in nodes}
        versions = report.versions({node["name"]: node["versions"] for node in nodes})
        self._member.record(Row(report.VERSIONS, OK, None, versions))
        most = self._member.node["max_nodes"]
        if len(nodes) < most:  # a node that cannot reach the daemon is unknown to all others
            text = f"only {len(nodes)} of up to {most} nodes: {', '.join(sorted(self._ranks))}"
            self._member.record(Row(report.TESTED, OK, None, text))

    def _check_ports(self) -> Row:
        began_at = time.monotonic()
        at = int(os.environ["GROUP_RANK"])
        others = self._nodes[at + 1 :] + self._nodes[:at]
        peers = others[:PEERS_MAX] if self._member.local_rank == 0 else []
        with ThreadPoolExecutor(PEERS_MAX) as threads:
            errors = [f"{self._name} {error}" for error in threads.map(_connect, peers) if error]
        shared = self._member.share("ports", {"errors": errors, "count": len(peers)})
        if not others:
            return Row(report.PORTS, SKIPPED, None, "it needs two nodes")
        broken = listed([text for worker in shared for text in worker["errors"]], separator="; ")
        text = broken or f"{sum(worker['count'] for worker in shared)} connections"
        return Row(report.PORTS, FAILED if broken else OK, time.monotonic() - began_at, text)

    def _check_first_all_reduce(self) -> None:
        member, everything = self._member, [tuple(self._ranks)]
        backend = self._nodes[0]["backend"]
        first_s = self._start_s = START_S if backend == "nccl" else STEP_S
        began_at = time.monotonic()
        workers = self._try(check_all_reduce, everything)
        took_s = time.monotonic() - began_at
        if not any(worker["is_first"] and not worker["has_hung"] for worker in workers):  # else NCCL is still cold
            self._note_start(workers)
        text = f"{backend}, {member.size} ranks"
        if not (problem := _first_problem(workers)):
            member.record(Row(report.ALL_REDUCE, OK, took_s, text))
            member.record(report.network(workers, self._nodes))
            return
        member.record(Row(report.ALL_REDUCE, FAILED, took_s, f"the first all-reduce fails with {text}: {problem}"))
        member.record(report.network(workers, self._nodes))
        began_at = time.monotonic()
        cure, found = self._find_cure()
        if cure is not None:
            # The first trial may only have met cold caches. A needless setting would slow down each later job.
            self._start_s = first_s
            again = self._try(check_all_reduce, everything)
            if not _first_problem(again):
                self._note_start(again)
                self._go_on_after_hang(workers, again, took_s, f"{text}: {problem}")
                return
        member.record(Row(report.CURE, FAILED if cure is None else OK, time.monotonic() - began_at, found))
        member.end_job()

    def _note_start(self, workers: Sequence[Facts]) -> None:
        """Each later start of NCCL may take as long as this one, also after a kill."""
        self._start_s = STEP_S + 2 * max(worker["active_s"] for worker in workers)
        if self._member.local_rank == 0:
            shared_file("start").write_text(repr(self._start_s))

    def _go_on_after_hang(self, first: Sequence[Facts], again: Sequence[Facts], took_s: float, problem: str) -> None:
        """Record an all-reduce that has worked at its second try. End the job unless the first one has only hung."""
        has_hung = any(worker["is_first"] and worker["has_hung"] for worker in first)
        text = f"the first all-reduce has failed with {problem}; with the same settings, a later one works"
        self._member.record(Row(report.ALL_REDUCE, WARNING if has_hung else FAILED, took_s, text))
        self._member.record(report.network(again, self._nodes))
        if not has_hung:
            self._member.end_job()

    def _find_cure(self) -> tuple[cures.Cure | None, str]:
        """Return the first setting with which an all-reduce works, and the result for people."""
        nodes = [
            cures.TestedNode(
                name=node["name"],
                workers=len(self._ranks[node["name"]]),
                interfaces=node["interfaces"],
                variables=node["variables"],
                rdma_ports={name: (layer, rate) for name, (layer, rate) in node["rdma_ports"].items()},
            )
            for node in self._nodes
        ]
        candidates = cures.to_try(self._nodes[0]["backend"], nodes)
        for cure in candidates:
            if self._member.rank == 0:
                print(f"the first all-reduce has failed; trying {cure}", flush=True)  # noqa: T201
            if not _first_problem(self._try(check_all_reduce, [tuple(self._ranks)], cure.by_node[self._name])):
                return cure, f"it works with {cure}; {cure.cost}"
        tried = ", ".join(map(str, candidates))
        return None, f"it also fails with each of {tried}" if tried else "no other setting is known"

    def _rate_within_nodes(self) -> Row:
        groups: list[rates.Group] = [(name,) for name, ranks in self._ranks.items() if len(ranks) > 1]
        if not groups:
            return Row(report.WITHIN, SKIPPED, None, "it needs two workers on a node")
        return self._rate(report.WITHIN, [groups], lambda best: [(name,) for name in self._slow(best)])

    def _rate_between_nodes(self) -> Row:
        if len(self._nodes) == 1:
            return Row(report.BETWEEN, SKIPPED, None, "it needs two nodes")
        row = self._rate(report.BETWEEN, rates.ring_rounds(self._kinds), self._second_chances)
        nominal = rates.nominal([sum(rate for _, rate in node["rdma_ports"].values()) for node in self._nodes])
        return row if row.result == FAILED else replace(row, text=row.text + nominal)

    def _slow(self, best: Mapping[str, float]) -> list[str]:
        return list(rates.slow_nodes(best, self._kinds))

    def _second_chances(self, best: Mapping[str, float]) -> list[rates.Group]:
        return rates.second_chances(best, self._kinds)

    def _rate(
        self,
        step: str,
        rounds: Sequence[Sequence[rates.Group]],
        once_more: Callable[[Mapping[str, float]], Sequence[rates.Group]],
    ) -> Row:
        """Measure the groups of each round at the same time, and then those of `once_more`."""
        began_at = time.monotonic()
        measured: list[tuple[rates.Group, float]] = []
        for planned in (*rounds, None):
            groups = planned or once_more(rates.best_rates(measured))
            workers = self._try(_measure_rate, groups) if groups else []
            for group in groups:
                members = [workers[rank] for rank in self._ranks_of(group)]
                if problem := _first_problem(members):
                    return Row(step, FAILED, None, f"an all-reduce of {' and '.join(group)} fails: {problem}")
                measured.append((group, min(worker["value"] for worker in members)))
        best = rates.best_rates(measured)
        result = WARNING if self._slow(best) else OK
        return Row(step, result, time.monotonic() - began_at, rates.summary(best, self._kinds))

    def _ranks_of(self, group: rates.Group) -> list[int]:
        return [rank for name in group for rank in self._ranks[name]]

    def _try(
        self, experiment: Experiment, groups: Sequence[rates.Group], variables: Mapping[str, str] | None = None
    ) -> list[Facts]:
        """Run an experiment in one process group for each group of nodes. Return the outcomes of all ranks."""
        member = self._member
        self._trials += 1
        outcome = trial.TrialResult()
        is_first = False
        if group := next((group for group in groups if self._name in group), None):
            key = f"self-test/{self._trials}/{group[0]}"
            ranks = self._ranks_of(group)
            work = partial(_in_group, experiment, key, ranks.index(member.rank), len(ranks))
            peers = trial.Peers(member.store, key)
            outcome = trial.run(work, variables or {}, self._start_s, peers)
            is_first = bool(outcome.problem) and peers.failures(1) == 1
        return member.share(f"trial {self._trials}", {**vars(outcome), "name": self._name, "is_first": is_first})


def _first_problem(workers: Sequence[Facts]) -> str:
    """The problems of the other workers follow from this one. Empty: there is none."""
    first = next((worker for worker in workers if worker["is_first"]), None)
    if first is None:
        return ""
    text: str = first["problem"] if first["has_hung"] else f"on {first['name']}, {first['problem']}"
    warned = next((worker for worker in (first, *workers) if worker["warnings"]), None)
    return text if warned is None else f"{text} (NCCL on {warned['name']}: {warned['warnings']})"


def _bootstrap_store(*, may_serve: bool) -> Any:
    """`may_serve`: rank 0 opens the store if its launcher has not."""
    serves = may_serve and os.environ["RANK"] == "0" and os.environ["TORCHELASTIC_USE_AGENT_STORE"] != "True"
    return dist.TCPStore(
        os.environ["MASTER_ADDR"],
        int(os.environ["MASTER_PORT"]),
        is_master=serves,
        timeout=timedelta(seconds=LONGEST_S + 3 * STEP_S),
        wait_for_workers=False,
        multi_tenant=True,
    )


def _connect(peer: Facts) -> str:
    """Return why a node cannot be reached, as the end of a sentence. Empty: it can."""
    try:
        socket.create_connection((peer["address"], peer["port"]), CONNECT_S).close()
    except OSError as error:
        return f"cannot reach {peer['name']} at {peer['address']} port {peer['port']} ({error.strerror or error})"
    return ""


# ---------------------------------------------------------------------------------------------------- in a trial


def _describe_device() -> Facts:
    device = own_device()
    if device.type == "cpu":
        return {"backend": "gloo", "device": "CPU", "torch": ""}
    _check_product(device)
    nccl = ".".join(map(str, torch.cuda.nccl.version())) if dist.is_nccl_available() else "missing"
    libraries = f", CUDA {torch.version.cuda}, NCCL {nccl}"
    return {"backend": "nccl", "device": torch.cuda.get_device_name(device), "torch": libraries}


def _check_product(device: torch.device) -> None:
    """Run a kernel of torch and of cuBLAS. Copies and NCCL also work with a torch that has no code for this GPU.

    Small integers give the exact result with each precision and in each order. Raises RuntimeError.
    """
    left, right = torch.randint(-2, 3, (2, 128, 128), generator=torch.Generator().manual_seed(0))
    product = torch.neg(left.float().to(device) @ right.float().to(device))
    if not product.cpu().equal(torch.neg(left @ right).float()):
        raise RuntimeError("a matrix product has a wrong result")


def _in_group(experiment: Experiment, key: str, rank: int, size: int) -> object:
    store = dist.PrefixStore(key, _bootstrap_store(may_serve=False))
    device = own_device()
    dist.init_process_group(backend_of(device), store=store, rank=rank, world_size=size)
    value = experiment(device)
    # The others may still read this process's memory.
    if store.add("finished", 1) == size:
        store.set("all finished", "")
    store.wait(["all finished"])
    return value


def _measure_rate(device: torch.device) -> float:
    """Return the bytes a second that each rank sends in an all-reduce, which nccl-tests calls the bus bandwidth."""

    def is_true_anywhere(flag: bool) -> bool:
        flags = torch.tensor([int(flag)], dtype=torch.int32).to(device)
        dist.all_reduce(flags)
        return bool(flags.cpu().item())

    def seconds_of(numbers: torch.Tensor) -> float:
        is_true_anywhere(False)  # the ranks begin together
        began_at = time.monotonic()
        dist.all_reduce(numbers)
        numbers[:1].cpu()  # waits for the GPU
        return time.monotonic() - began_at

    best = 0.0
    for size in SIZES[backend_of(device)]:
        numbers = torch.empty(size // 4, dtype=torch.int32, device=device)
        seconds = min(seconds_of(numbers), seconds_of(numbers))
        best = max(best, size / seconds)
        if is_true_anywhere(seconds > ENOUGH_S):
            break
    ranks: int = dist.get_world_size()
    return best * 2 * (ranks - 1) / ranks
