"""The launcher of a self-test. It gives its workers what it knows of the node, and prints what they have found."""

from __future__ import annotations

import importlib.util
import ipaddress
import json
import os
import platform
import shutil
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from msgspec import structs

import rdzv
from rdzv.bare.warm.preload.memory_file import memory_file
from rdzv.net import interfaces
from rdzv.node.agent import orders
from rdzv.node.agent.diagnosis.hang_limits import HangLimits
from rdzv.node.agent.model import Waiting
from rdzv.node.cli.options import Options
from rdzv.node.launcher.health import infiniband
from rdzv.node.launcher.launcher import Launcher
from rdzv.node.processes.interpreter import has_rdzv, how_to_install
from rdzv.node.self_test import report
from rdzv.node.self_test.report import FILE_NAMES, FILES, FOUND_FAULT, STEP_S
from rendezvousd.common.model import WaitReason
from rendezvousd.common.text import headline

KILLS = 3
JOIN_S = 30.0
# The causes of a broken round that fail the test, and the step that shows each.
FAULTS = {
    **dict.fromkeys(("NETWORK", "NODE_LOST", "NODE_LEFT", "NODE_REMOVED", "STORE_LOST"), report.PORTS),
    "HARDWARE": report.HEALTH,
}


def for_self_test(options: Options) -> Options:
    """Return the options of the test job. Those that describe nodes, network and health checks stay as they are."""
    recovers = not _why_no_recovery(os.environ)
    conf = options.rdzv_conf
    conf = replace(conf, grow="never", join_s=conf.join_s or JOIN_S)
    if conf.last_call_s is None and conf.last_call_max_s is None:  # a late node would not be tested
        conf = replace(conf, last_call_s=JOIN_S, last_call_max_s=JOIN_S)
    return replace(
        options,
        run_id=options.run_id and f"{options.run_id}-self-test",  # it must not join the real job
        rdzv_conf=conf,
        max_restarts=KILLS if recovers else 0,
        recovery="inprocess" if recovers else "process",
        hang_limits=HangLimits(),  # each step has its own limit
        warn_after_s=0.0,
        rescue=recovers,  # users cannot have both, but these workers use one after the other
        no_retry_exit_codes=frozenset({FOUND_FAULT}),
        no_progress_restarts=0,
        shutdown_timeout_s=min(options.shutdown_timeout_s, STEP_S),
        learns_imports=False,
        preload_later=(),
        isolate="",  # the workers open files of the launcher through /proc
        chaos=None,
        outcome_file=None,
        on_event="",
        bad_hosts_file="",
    )


def _why_no_recovery(environ: Mapping[str, str]) -> str:
    """Return why only the GPUs and the network can be tested. Empty: the recovery can be tested too."""
    if importlib.util.find_spec("rdzv.rescue") is None:
        return "this installation lacks the optional parts"
    if not has_rdzv(environ):
        return f"these steps need rendezvousd in the workers' Python: {how_to_install(environ)}"
    return ""


def _interfaces(address: str) -> list[str]:
    """Return the interfaces that may reach other nodes, the one with this address first. Blocks."""
    names = [interfaces.interface_of(address)]
    for name, text in interfaces.with_link(interfaces.addresses_by_interface()):
        found = ipaddress.ip_address(text)
        if not found.is_loopback and not found.is_link_local:
            names.append(name)
    return list(dict.fromkeys(filter(None, names)))


class SelfTestNode(Launcher):
    """`run` returns 0 if the test has passed, and 1 or the launcher's own exit code if not."""

    def __init__(self, options: Options, environ: Mapping[str, str], *more: Any) -> None:
        # In memory, because a host may have no writable folder.
        self._files = {name: f"/proc/{os.getpid()}/fd/{memory_file(name)}" for name in FILE_NAMES}
        self._was_spare = False
        self._fault: report.Row | None = None  # a job with a range of nodes has gone on after it
        super().__init__(options, {**environ, FILES: json.dumps(self._files)}, *more)

    async def run(self) -> orders.Exit:
        end = await super().run()
        self._remove_folder()
        rows = self._read_rows()
        if self._fault is not None:
            rows.append(self._fault)
        self._console.close()
        is_late = not any(row.step == report.HEALTH or row.result == report.FAILED for row in rows)  # for round 1
        if not end.code and ((self._was_spare and self._agent.worker_group is None) or (rows and is_late)):
            faults = "; ".join(it.text for it in self._agent.failures.gate.failed)
            os.write(1, f"self-test {f'failed: {faults}' if faults else 'skipped: this node was a spare'}\n".encode())
            return structs.replace(end, code=int(bool(faults)))
        problem = _problem(end) if end.code else ""
        text, has_passed = report.table(rows, problem, self._versions())
        os.write(1, text.encode(errors="replace"))
        return structs.replace(end, code=0 if has_passed else 1 if end.is_outcome else end.code or 1)

    def _after_step(self) -> None:
        super()._after_step()
        if (desired := self._agent.desired_state) is None:
            return
        self._was_spare |= isinstance(desired.status, Waiting) and desired.status.reason is WaitReason.SPARE
        if self._fault is None and (cause := desired.cause) is not None and cause.final and cause.kind in FAULTS:
            self._fault = report.Row(FAULTS[cause.kind], report.FAILED, None, cause.text)

    async def _spawn(self, order: orders.Spawn) -> None:
        self._write_node()
        await super()._spawn(order)

    def _remove_folder(self) -> None:
        if folder := Path(self._files["folder"]).read_text():
            parent, name = os.path.split(folder)
            for path in (folder, os.path.join(parent, f".{name}.rescue")):  # a job that has failed keeps its rescues
                shutil.rmtree(path, ignore_errors=True)

    def _read_rows(self) -> list[report.Row]:
        return [report.Row(*json.loads(line)) for line in Path(self._files["rows"]).read_text().splitlines()]

    def _write_node(self) -> None:
        gate = self._agent.failures.gate
        about = {
            "name": self._options.node_name,
            "max_nodes": self._options.max_nodes,
            "address": self._session.address,
            "faults": [it.text for it in gate.failed],
            "warnings": [it for it in gate.warnings if it not in {finding.text for finding in gate.failed}],
            "checks": self._parts.health.describe(),
            "interfaces": _interfaces(self._session.address),
            "rdma_ports": infiniband.active_ports(),
            "why_no_recovery": _why_no_recovery(self._environ),
            "versions": self._versions(),
        }
        Path(self._files["node"]).write_text(json.dumps(about))

    def _versions(self) -> str:
        driver = f", driver {self._parts.health.driver}" if self._parts.health.driver else ""
        return f"rendezvousd {rdzv.__version__}, Linux {platform.release()}{driver}"


def _problem(end: orders.Exit) -> str:
    """Return why the job has failed, in one line."""
    failure = end.cause.failure if end.cause is not None else None
    if end.cause is None or failure is None:
        return " ".join((end.text if end.cause is None else end.cause.text).split())
    where = f"rank {failure.rank} on {end.cause.node_name}" if failure.exit_code == FOUND_FAULT else end.cause.text
    return f"{where}: {headline(failure.text)}" if failure.text else where
