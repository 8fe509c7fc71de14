"""Thousands of simulated nodes with a real daemon, and the same streams with a server that only echoes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence

from rdzv.net import credentials
from rendezvousd.common.token_file import make_token_file
from tests.bench.harness import BenchFailed, scenario, start_daemon, start_server
from tests.bench.report import median
from tests.releases import LAST, check_out
from tests.support.paths import ROOT
from tests.support.ports import free_port

SWARM_BOUND_S = 600.0
RELEASE = LAST  # measured only if --side names it
PROTECTED = ("token", "tls")  # the same: a daemon with a token in plain text, and one of --secure

Figures = dict[str, float]  # swarm.Figures

ROWS = (
    ("connect_s", "all connections are open", "s"),
    ("connect_cpu_us", "server CPU a node, connections", "us"),
    ("first_s", "first round", "s"),
    ("stop_received_s", "every node knows that it must stop", "s"),
    ("next_s", "next round", "s"),
    ("first_cpu_us", "server CPU a node, first round", "us"),
    ("next_cpu_us", "server CPU a node, next round", "us"),
    ("first_up", "messages from a node, first round", ""),
    ("first_down", "messages to a node, first round", ""),
    ("next_up", "messages from a node, next round", ""),
    ("next_down", "messages to a node, next round", ""),
    ("reports", "reports in a restart, but heartbeats", ""),
    ("reports_kb", "these reports", "KB"),
    ("view_s", "GetJob", "s"),
    ("view_mb", "GetJob", "MB"),
    ("rss_mb", "server memory", "MB"),
    ("idle_percent", "server CPU when idle", "% of a core"),
    ("idle_up_per_s", "heartbeats a second when idle", ""),
    ("swarm_cpu_s", "CPU of the load generator, both rounds", "s"),
)


def measure(kind: str, nodes: int, idle_s: float, options: Sequence[str] = (), http_port: int = 0) -> Figures:
    """Return the figures of one run with a new server. Raises BenchFailed.

    `kind` is "daemon", which gets the `options`, "echo", one of PROTECTED, or RELEASE for the daemon and the launchers
    of that release. `http_port`: where the daemon serves the page, to measure also while the job is watched.
    """
    with scenario() as scene:
        port = free_port()
        variables = check_out(RELEASE, scene.folder / "release") if kind == RELEASE else {"PYTHONSAFEPATH": "1"}
        python = ["env", f"--chdir={scene.folder}", *(f"{name}={value}" for name, value in variables.items())]
        python.append(sys.executable)
        recording = subprocess.check_output([*python, ROOT / "tests/bench/recording.py", str(nodes)], text=True)
        env = credentials.without_token(os.environ)
        if kind in PROTECTED:
            make_token_file(tokens := scene.folder / "tokens", with_key=kind == "tls")
            env[credentials.TOKEN_FILE] = str(tokens)
            server = start_daemon(scene, port, f"--token-file={tokens}", *options)
        elif kind == "daemon":
            server = start_daemon(scene, port, *options)
        elif kind == RELEASE:
            server = start_server(scene, "release", [*python, "-m", "rendezvousd", f"--listen=127.0.0.1:{port}"], port)
        else:
            command = [sys.executable, "-m", "tests.bench.echo_server", str(port)]
            server = start_server(scene, "echo", command, port)
        numbers = map(str, (port, server.pid, nodes, idle_s, http_port))
        swarm = [sys.executable, "-m", "tests.bench.swarm", "echo" if kind == "echo" else "daemon", *numbers]
        try:
            done = subprocess.run(
                swarm,
                cwd=ROOT,
                env=env,
                input=recording,
                capture_output=True,
                text=True,
                timeout=SWARM_BOUND_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise BenchFailed(f"{nodes} nodes, {kind}: not done after {SWARM_BOUND_S:.0f} s") from None
        if done.returncode != 0:
            raise BenchFailed(f"{nodes} nodes, {kind}: {done.stderr[-2_000:]}\n{scene.log_tails()}")
        figures: Figures = json.loads(done.stdout)
        return figures


def run(sizes: Sequence[int], repeat: int, idle_s: float, only: Sequence[str]) -> dict[str, dict[str, list[Figures]]]:
    """Measure each size, with daemon and echo in turns, and print a table for each. Return all figures, by size and
    kind."""
    kinds = [kind for kind, side in (("echo", "echo"), ("daemon", "ours")) if not only or side in only]
    kinds += [kind for kind in (*PROTECTED, RELEASE) if kind in only]
    found: dict[str, dict[str, list[Figures]]] = {}
    for size in sizes:
        runs: dict[str, list[Figures]] = {kind: [] for kind in kinds}
        print(f"scale, {size} nodes", flush=True)
        for _ in range(repeat):
            for kind in kinds:
                figures = measure(kind, size, idle_s)
                runs[kind].append(figures)
                print(f"    {kind:<8} first {figures['first_s']:.3f} s, next {figures['next_s']:.3f} s", flush=True)
        print("\n".join(table(size, runs)), flush=True)
        found[str(size)] = runs
    return found


def table(size: int, runs: dict[str, list[Figures]]) -> list[str]:
    """Return the medians of every figure, and the cost of the daemon beyond that of the bare streams."""
    lines = [f"scale, {size} nodes (medians)" + "".join(f"{kind:>14}" for kind in runs)]
    middles = {
        kind: {key: median([run[key] for run in figures]) for key, _, _ in ROWS} for kind, figures in runs.items()
    }
    for key, title, unit in ROWS:
        cells = "".join(f"{middles[kind][key]:>14.3f}" for kind in runs)
        lines.append(f"  {title + (f' ({unit})' if unit else ''):<44}{cells}")
    for peer in ("echo", RELEASE):
        if {"daemon", peer} <= middles.keys():
            first, restart = (middles["daemon"][key] / middles[peer][key] for key in ("first_cpu_us", "next_cpu_us"))
            lines.append(f"  CPU time, as a multiple of that of {peer}: first round {first:.2f}, restart {restart:.2f}")
    return lines
