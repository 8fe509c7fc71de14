"""The normal life of a job: start, ranks, failures within and beyond the budget, and how the daemon is found."""

from __future__ import annotations

import http.server
import json
import re
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rendezvousd.common.exit_codes import RUN_AGAIN
from tests.chaos import sandbox
from tests.support.e2e.harness import RDZVRUN, STAND_IN, JobHarness, until
from tests.support.e2e.named_hosts import NamedHost, named_hosts
from tests.support.paths import ROOT
from tests.support.ports import free_port

pytestmark = pytest.mark.torch(False)

PROBE = (str(ROOT / "examples/env_probe.py"),)
NAMES = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE")


def probed(text: str) -> list[dict[str, Any]]:
    """Return the output of env_probe.py of each worker, by rank. Lines of two workers may be mixed."""
    decoder = json.JSONDecoder()
    found = [decoder.raw_decode(text, start.start())[0] for start in re.finditer(r'\{"env"', text)]
    return sorted(found, key=lambda probes: int(probes["env"]["RANK"]))


# ---------------------------------------------------------------------------------------------------- ranks


@pytest.mark.smoke
@pytest.mark.parametrize("nodes", [2])
@pytest.mark.torch(True)
def test_an_unmodified_script_gets_its_ranks_and_a_process_group(jobs: JobHarness, nodes: int) -> None:
    jobs.daemon()
    conf = {"last_call_timeout": "3"}
    options = ["--start-method=zygote"]
    started = [
        jobs.launch(
            f"n{i}", str(nodes), nproc=2, restarts=3, run_id="my/job 1", conf=conf, options=options, worker=PROBE
        )
        for i in range(nodes)
    ]
    assert [node.ends() for node in started] == [0] * nodes
    for node in started:
        assert node.summary() == ["job succeeded"]
    probes = probed("".join(node.text() for node in started))
    world = 2 * nodes
    assert [[int(s["env"][name]) for name in NAMES] for s in probes] == [
        [rank, rank % 2, world, 2, rank // 2, nodes] for rank in range(world)
    ]
    assert [s["sum_of_ranks"] for s in probes] == [sum(range(world))] * world
    assert all(s["is_torchelastic_launched"] for s in probes)
    assert len({(s["env"]["MASTER_ADDR"], s["env"]["MASTER_PORT"]) for s in probes}) == 1
    for rank, s in enumerate(probes):
        env = s["env"]
        assert (env["ROLE_NAME"], env["ROLE_RANK"], env["ROLE_WORLD_SIZE"]) == ("default", str(rank), str(world))
        assert (env["TORCHELASTIC_RESTART_COUNT"], env["TORCHELASTIC_MAX_RESTARTS"]) == ("0", "3")
        assert env["TORCHELASTIC_RUN_ID"] == "my/job 1"
        assert (env["TORCHELASTIC_USE_AGENT_STORE"], env["TORCH_NCCL_ASYNC_ERROR_HANDLING"]) == ("True", "1")
        assert env["OMP_NUM_THREADS"] == "1"
    assert len({s["env"]["TORCHELASTIC_ERROR_FILE"] for s in probes}) == world


def test_unequal_nodes_share_the_ranks_without_gaps(jobs: JobHarness) -> None:
    jobs.daemon()
    jobs.launch("one", "2", nproc=1)
    jobs.launch("three", "2", nproc=3)
    world = jobs.world(4)
    assert sorted(world.nodes) == ["one", "three", "three", "three"]
    seats = {e["rank"]: e["env"] for e in jobs.progress(event="start")}
    for rank, node in enumerate(world.nodes):
        slots = {"one": "1", "three": "3"}[node]
        assert (seats[rank]["LOCAL_WORLD_SIZE"], seats[rank]["WORLD_SIZE"]) == (slots, "4")
        assert seats[rank]["LOCAL_RANK"] == str(rank - world.nodes.index(node))
    jobs.order("finish")
    assert [node.ends() for node in jobs.launchers] == [0, 0]


def test_requested_node_ranks_are_assigned(jobs: JobHarness) -> None:
    jobs.daemon()
    for rank, name in ((2, "c"), (0, "a"), (1, "b")):
        jobs.launch(name, "3", options=[f"--node_rank={rank}"])
    assert jobs.world(3).nodes == ("a", "b", "c")


def test_a_running_launcher_replies_to_health_checks(jobs: JobHarness) -> None:
    port = free_port()
    launcher = jobs.run("a", "--standalone", *STAND_IN, env={"TORCHELASTIC_HEALTH_CHECK_PORT": str(port)})
    jobs.world(1)
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/healthz", timeout=60) as reply:
        assert (reply.status, reply.read()) == (200, b"ok\n")
    jobs.order("finish")
    assert launcher.ends() == 0


# ---------------------------------------------------------------------------------------------------- failures


@pytest.mark.smoke
@pytest.mark.parametrize(("order", "code", "words"), [("signal 9", 128 + 9, "SIGKILL")])
def test_a_dead_worker_restarts_all_nodes_within_the_budget_and_ends_all_beyond_it(
    jobs: JobHarness, order: str, code: int, words: str
) -> None:
    jobs.daemon()
    nodes = {name: jobs.launch(name, "2", restarts=1) for name in ("a", "b")}
    first = jobs.world(2)
    jobs.order("rank-1", order)
    second = jobs.world(2, after=first)
    assert (second.nodes, second.restart) == (first.nodes, 1)
    assert not set(first.pids) & set(second.pids)
    culprit = first.nodes[1]
    for rank, name in enumerate(second.nodes):
        cause = nodes[name].prints(r"^round 1 is over: (.*)$")[1]
        assert f"rank 1 on {culprit}" in cause
        assert words in cause
        nodes[name].prints(rf"^round 2: 2 nodes, rank {rank} of 2, master .*, restart 1/1$")

    jobs.order("rank-1", order)
    assert [node.ends() for node in nodes.values()] == [code, code]
    endings = [node.summary()[0] for node in nodes.values()]
    assert endings[0] == endings[1]
    assert not any(node.printed("round 2 is over") for node in nodes.values()), "it is the cause of the end too"
    assert endings[0].startswith(f"job failed: rank 1 on {culprit} ")
    assert words in endings[0]
    assert not jobs.progress(event="start", round=3)


@pytest.mark.torch(True)
@pytest.mark.slow
def test_the_summary_has_the_traceback_that_the_worker_recorded(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = {name: jobs.launch(name, "2", worker=[*STAND_IN, "--record"]) for name in ("a", "b")}
    culprit = jobs.world(2).nodes[1]
    jobs.order("rank-1", "raise")
    assert [node.ends() for node in nodes.values()] == [1, 1]
    pid = jobs.progress(event="start", rank=1)[0]["pid"]
    for name, node in nodes.items():
        head, facts, *rest = (line.strip() for line in node.summary())
        assert head == f"job failed: rank 1 on {culprit} exited with code 1"
        assert re.match(rf"local rank 0, pid {pid}, \d{{4}}-\d\d-\d\d \d\d:\d\d:\d\d", facts)
        assert node.text().count("Traceback (most recent call last)") == 1
        if name == culprit:
            assert ", output above: ArithmeticError: the loss is not a number" in facts
            assert not rest
        else:
            assert rest[0] == "Traceback (most recent call last):"
            assert "ArithmeticError: the loss is not a number" in rest[-1]


def test_a_traceback_is_shown_once_though_earlier_rounds_had_one_too(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = {name: jobs.launch(name, "2", restarts=1, worker=[*STAND_IN, "--report"]) for name in ("a", "b")}
    first = jobs.world(2)
    jobs.order("rank-1", "raise 1")
    culprit = jobs.world(2, after=first).nodes[1]
    jobs.order("rank-1", "raise 2")
    assert [node.ends() for node in nodes.values()] == [1, 1]
    for node in nodes.values():
        own = [line for line in node.text().splitlines() if line.startswith(f"[{node.name}] ")]
        quoted = [line for line in own if "ArithmeticError: the loss is not a number" in line]
        if node.name == culprit:  # where its workers have printed them
            assert [line.rpartition(", ")[2] for line in quoted] == [
                "output above: ArithmeticError: the loss is not a number!!"
            ]
        else:
            assert [line.rpartition("number")[2] for line in quoted] == ["!", "!!"]
            assert sum("Traceback (most recent call last)" in line for line in own) == 1


# ---------------------------------------------------------------------------------------------------- where


@pytest.mark.parametrize("text", ["[::1]:{}"])
def test_an_endpoint_with_a_port_is_found(jobs: JobHarness, text: str) -> None:
    port = jobs.daemon(listen="[::]:0").port
    jobs.order("finish")
    assert jobs.launch("a", endpoint=text.format(port)).ends() == 0


@pytest.fixture
def host(tmp_path: Path) -> Iterator[NamedHost]:
    """A host on which the default ports are free, and on which no other test looks for a daemon."""
    with named_hosts(tmp_path, ["one"]) as (found,):
        yield found


@pytest.mark.system(sandbox.missing())
def test_an_endpoint_without_a_port_uses_the_default_port(host: NamedHost, jobs: JobHarness) -> None:
    served = jobs.start(
        "daemon", *host.inside, sys.executable, "-m", "rendezvousd", "--listen=[::]:29400", "--insecure"
    )
    jobs.until(lambda: "serves on" in served.text(), "the daemon serves")
    jobs.order("finish")
    nodes = [
        jobs.launch(f"n{number}", run_id=f"job{number}", endpoint=endpoint, before=host.inside)
        for number, endpoint in enumerate(("localhost", "::1", "[::1]"))
    ]
    assert [node.ends() for node in nodes] == [0, 0, 0]


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("--rdzv-endpoint", "host:"),
        ("--nnodes", "2:1"),
        ("--rdzv-conf", "no_such_key=1"),
    ],
)
@pytest.mark.torch(True)
def test_an_invalid_command_line_is_refused_in_one_line(option: str, value: str) -> None:
    command = [str(RDZVRUN), "--rdzv-endpoint=127.0.0.1", "--rdzv-id=job", f"{option}={value}", *STAND_IN]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stdout) == (2, "")
    assert re.fullmatch(r"rdzvrun: error: .+\n", done.stderr)
    assert value.removesuffix("=1") in done.stderr
    assert option in done.stderr


def test_a_launcher_waits_for_a_daemon_that_starts_later(jobs: JobHarness) -> None:
    port = free_port()
    node = jobs.launch("a", endpoint=f"127.0.0.1:{port}", options=["--host-daemon=never"])
    left = node.prints(rf"waiting for a daemon, (\d+) s left: 127\.0\.0\.1:{port}\b.* refused")
    assert 500 < int(left[1]) <= 600
    jobs.daemon(listen=f"127.0.0.1:{port}")
    jobs.world(1)
    jobs.order("finish")
    assert node.ends() == 0


def test_without_a_daemon_a_launcher_gives_up_at_the_join_timeout(jobs: JobHarness) -> None:
    port = free_port()
    options = ["--host-daemon=never"]
    node = jobs.launch("a", endpoint=f"localhost:{port}", conf={"join_timeout": "2"}, options=options)
    assert node.ends() == RUN_AGAIN
    assert re.match(rf"no daemon at localhost:{port} for 2 s: .* refused$", node.lines()[-3])
    assert "port is open" in node.lines()[-1]


def test_another_server_and_an_unknown_host_are_named(jobs: JobHarness) -> None:
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler) as web:
        threading.Thread(target=web.serve_forever, daemon=True).start()
        where = f"127.0.0.1:{web.server_port}"
        node = jobs.launch("a", endpoint=f"{where},no-such-host.invalid", conf={"join_timeout": "4"})
        assert node.ends() == RUN_AGAIN
        web.shutdown()
    assert f"{where}: another server answers there, not rendezvousd; " in node.lines()[-3]
    assert "no-such-host.invalid:29400: cannot look up no-such-host.invalid" in node.lines()[-3]


# ---------------------------------------------------------------------------------------------------- side by side


OCCUPIES = """
import signal, socket
listeners = [socket.create_server(("127.0.0.1", port)) for port in (29400, 29500)]
print("occupied", flush=True)
signal.pause()
"""


@pytest.mark.slow
@pytest.mark.system(sandbox.missing())
def test_many_parallel_jobs_do_not_clash(host: NamedHost, jobs: JobHarness) -> None:
    other = jobs.start("other", *host.inside, sys.executable, "-c", OCCUPIES)
    served = jobs.start("daemon", *host.inside, sys.executable, "-m", "rendezvousd", "--listen=127.0.0.1:7000")
    jobs.until(lambda: "occupied" in other.text() and "serves on" in served.text(), "both listen")
    nodes = [
        jobs.launch(f"n{number}", run_id=f"job{number}", nproc=2, endpoint="127.0.0.1:7000", before=host.inside)
        for number in range(4)
    ]
    nodes += [
        jobs.run(name, "--standalone", "--nproc-per-node=2", *STAND_IN, before=host.inside) for name in ("n4", "n5")
    ]
    jobs.until(lambda: len({e["pid"] for e in jobs.progress(event="step")}) == 12, "six jobs run at once")
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0] * 6
    starts = jobs.progress(event="start")
    ports = {(e["node"], e["env"]["MASTER_PORT"]) for e in starts}
    assert len({port for _, port in ports}) == len(ports) == 6
    assert not {"29400", "29500"} & {port for _, port in ports}


@pytest.mark.smoke
def test_one_node_needs_no_daemon_and_no_name(jobs: JobHarness) -> None:
    node = jobs.run("alone", "--nproc-per-node=2", *STAND_IN)
    jobs.world(2)
    assert len({e["env"]["TORCHELASTIC_RUN_ID"] for e in jobs.progress(event="start")} - {""}) == 1
    jobs.order("finish")
    assert node.ends() == 0
    assert node.summary() == ["job succeeded"]
    until(lambda: not jobs.alive(), "its daemon is gone with it")


def test_standalone_restarts_a_killed_worker_and_passes_its_exit_code_on(jobs: JobHarness) -> None:
    node = jobs.run("alone", "--standalone", "--nproc-per-node=2", "--max-restarts=1", *STAND_IN)
    first = jobs.world(2)
    jobs.order("rank-0", "signal 9")
    second = jobs.world(2, after=first)
    assert second.restart == 1
    jobs.order("rank-1", "exit 7")
    assert node.ends() == 7
    assert re.fullmatch("job failed: rank 1 on .+ exited with code 7", node.summary()[0])
