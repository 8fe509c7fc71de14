"""The node that hosts the rendezvous dies, falls silent or is drained, or only its daemon dies. Default settings."""

from __future__ import annotations

import contextlib
import os
import signal
import time

import grpc
import psutil

from rdzv.net.arbiters import parse_place
from rdzv.net.resolver import Resolver
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.bench.harness import BenchFailed, scenario, wait_for
from tests.bench.report import Case
from tests.bench.sides import Ours, Torchrun
from tests.support.etcd import etcd

BOUND_S = 90.0  # a job without --rescue waits 60 s for a silent node
CALM_S = 1.5  # between the first round and the fault
NODES = 3
FAULTS = {
    "killed": "SIGKILL of all its processes -> survivors' first all-reduce",
    "silent": "SIGSTOP of all its processes -> survivors' first all-reduce",
    "drained": "SIGTERM with --drain-grace -> another node leads",
    "daemon": "SIGKILL of the daemon -> the next one leads, and no worker restarts",
}


def leader(resolver):
    """Return the address and the node of the daemon that serves, or None."""
    with contextlib.suppress(OSError, grpc.RpcError):
        address = str(resolver.leader())
        with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            call = channel.unary_unary("/rendezvousd.v1.Rendezvous/GetDaemon")
            view = pb.DaemonView.FromString(call(b"", timeout=1.0, metadata=resolver.metadata()))
        return (address, view.hosted_by) if view.leads else None
    return None


def measure(fault, name):
    """Return the seconds of one recovery, or None. `name`: torchrun, or our arbiter."""
    with scenario() as scene, contextlib.ExitStack() as scope:
        if name == "torchrun":
            side, host = Torchrun(conf="last_call_timeout=3"), 0
        else:
            endpoint = f"file://{scene.folder}/meet"
            if name == "etcd":
                endpoint = f"etcd://{scope.enter_context(etcd(scene.folder)).endpoints[0]}"
            # the last call only keeps the first round from starting with two nodes
            side = Ours(endpoint=endpoint, conf="trust_folder=1,last_call_timeout=30", options=("--drain-grace=60",))
            resolver = Resolver(parse_place(endpoint), "bench")
        began = time.time()
        for index in range(NODES):
            side.node(scene, index, f"{NODES - 1}:{NODES}")
        scene.need_world(NODES, began)
        time.sleep(CALM_S)
        if name != "torchrun":
            if (before := leader(resolver)) is None:
                raise BenchFailed(f"no daemon leads\n{scene.log_tails()}")
            host = int(before[1].removeprefix("node-"))
        began = _strike(fault, psutil.Process(scene.launchers[host].pid))
        if fault in ("killed", "silent") or name == "torchrun":
            ended = scene.wait_for_world(NODES - 1, began, BOUND_S)
        else:
            ended = wait_for(lambda: _moved(resolver, before), BOUND_S)
        if fault == "daemon":
            time.sleep(3)  # longer than the former host has to return
            if len(scene.events()) > NODES:
                raise BenchFailed(f"workers have restarted\n{scene.log_tails()}")
        return None if ended is None else ended - began


def _strike(fault, launcher):
    """Return the time at which the fault began."""
    processes = [launcher, *launcher.children(recursive=True)]
    if fault == "daemon":
        processes = [it for it in processes if "--hosted-by" in " ".join(it.cmdline())]
    number = {"silent": signal.SIGSTOP, "drained": signal.SIGTERM}.get(fault, signal.SIGKILL)
    began = time.time()
    for process in processes[: 1 if fault == "drained" else None]:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.pid, number)
    return began


def _moved(resolver, before):
    time.sleep(0.02)  # the looks must not slow down what they measure
    return time.time() if leader(resolver) not in (None, before) else None


def run(repeat):
    """Measure each fault. torchrun has no separate daemon, and is measured once, because it never recovers."""
    cases = []
    for fault, what in FAULTS.items():
        case = Case(f"host_loss, {NODES - 1}:{NODES} nodes, {fault}: {what}", "s", BOUND_S)
        print(case.title, flush=True)
        for name in ["torchrun"] * (fault != "daemon") + ["etcd", "folder"] * repeat:
            case.add(name if name == "torchrun" else f"ours, {name}", measure(fault, name))
        cases.append(case)
    return cases


BENCHES = {"host_loss": run}
