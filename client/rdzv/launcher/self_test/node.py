"""The launcher of a self-test. It gives its workers what it knows of the node, and prints what they have found."""

from __future__ import annotations

import json
import os
import platform
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from msgspec import structs

import rdzv
from rdzv.agent import orders
from rdzv.agent.model import Waiting, WaitReason
from rdzv.cli.options import Options
from rdzv.launcher.launcher import Launcher
from rdzv.launcher.self_test import report
from rdzv.launcher.self_test.report import FOLDER, FOUND_FAULT, STEP_S
from rdzv.output.failure_report import headline

KILLS = 2
JOIN_S = 30.0


def for_self_test(options: Options) -> Options:
    """Return the options of the test job. Those that describe nodes, network and health checks stay as they are."""
    conf = options.rdzv_conf
    return replace(
        options,
        run_id=options.run_id and f"{options.run_id}-self-test",  # it must not join the real job
        rdzv_conf=replace(conf, grow="never", join_s=conf.join_s or JOIN_S),
        max_restarts=KILLS,
        recovery="inprocess",
        no_retry_exit_codes=frozenset({FOUND_FAULT}),
        no_progress_restarts=0,
        shutdown_timeout_s=min(options.shutdown_timeout_s, STEP_S),
        health=replace(options.health, only_records=True),
        learns_imports=False,
        preload_later=(),
        chaos=None,
        outcome_file=None,
    )


class SelfTestNode(Launcher):
    """`run` returns 0 if the test has passed, and 1 or the launcher's own exit code if not."""

    def __init__(self, options: Options, environ: Mapping[str, str], *more: Any) -> None:
        self._folder = TemporaryDirectory(prefix="rdzv-self-test-")
        self._was_spare = False
        self._broken_link = ""  # the launchers have found it, and a job with a range of nodes has gone on without one
        super().__init__(options, {**environ, FOLDER: self._folder.name}, *more)

    async def run(self) -> orders.Exit:
        with self._folder:
            end = await super().run()
            rows = self._read_rows()
        if self._broken_link:
            rows.append(report.Row(report.PORTS, report.FAILED, None, self._broken_link))
        self._console.close()
        if self._was_spare and self._agent.worker_group is None and not end.code:
            faults = "; ".join(it.text for it in self._agent.gate.failed)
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
        if desired.cause is not None and desired.cause.kind == "NETWORK" and desired.cause.final:
            self._broken_link = self._broken_link or desired.cause.text

    async def _spawn(self, order: orders.Spawn) -> None:
        self._write_node()
        await super()._spawn(order)

    def _read_rows(self) -> list[report.Row]:
        path = Path(self._folder.name, "rows")
        return [report.Row(*json.loads(line)) for line in path.read_text().splitlines()] if path.exists() else []

    def _write_node(self) -> None:
        gate = self._agent.gate
        about = {
            "name": self._options.node_name,
            "address": self._session.address,
            "faults": [it.text for it in gate.failed],
            "warnings": [it for it in gate.warnings if it not in {finding.text for finding in gate.failed}],
            "checks": self._health.describe(),
            "versions": self._versions(),
        }
        Path(self._folder.name, "node").write_text(json.dumps(about))

    def _versions(self) -> str:
        driver = f", driver {self._health.driver}" if self._health.driver else ""
        return f"rendezvousd {rdzv.__version__}, Linux {platform.release()}{driver}"


def _problem(end: orders.Exit) -> str:
    """Return why the job has failed, in one line."""
    failure = end.cause.failure if end.cause is not None else None
    if end.cause is None or failure is None:
        return " ".join((end.text if end.cause is None else end.cause.text).split())
    where = f"rank {failure.rank} on {end.cause.node_name}" if failure.exit_code == FOUND_FAULT else end.cause.text
    return f"{where}: {headline(failure.text)}" if failure.text else where
