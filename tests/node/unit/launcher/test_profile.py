"""From py-spy's samples of each rank to the lines of `rdzvctl profile`, and what a stack shows of a wait."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import threading
from collections import Counter
from types import SimpleNamespace

import pytest

from rdzv.node.launcher.watch import profiles, samples, service_state
from rdzv.operator import bottlenecks
from rdzv.operator.profile import HOST_ONLY, _rank_time, profile
from rendezvousd.common import waits
from rendezvousd.rpc.profiles import TOTAL_BYTES, to_ask
from rendezvousd.v1 import rendezvous_pb2 as pb

pytestmark = pytest.mark.smoke

TORCH = "/site-packages/torch"
DATA = (f"__next__ ({TORCH}/utils/data/dataloader.py:7)", "<module> (/me/train.py:11)")
FORWARD = (f"forward ({TORCH}/nn/modules/linear.py:1)", "<module> (/me/train.py:12)")
BACKWARD = (f"backward ({TORCH}/autograd/graph.py:1)", "<module> (/me/train.py:13)")
LOG = ("send (/site-packages/wandb/sdk.py:1)", "log (/me/train.py:5)", "<module> (/me/train.py:14)")
LOOP = (f"_worker_loop ({TORCH}/utils/data/_utils/worker.py:3)", *DATA)
DECODE = ("decode (/me/data.py:3)", f"fetch ({TORCH}/utils/data/_utils/fetch.py:2)", *LOOP)
IDLE = ("get (/usr/lib/python3.11/multiprocessing/queues.py:1)", *LOOP)

SOUND = {FORWARD: 60, BACKWARD: 40}, IDLE
STARVED = {DATA: 84, FORWARD: 16}, DECODE
WAITS = {BACKWARD: 84, FORWARD: 16}, IDLE


def profiled(rank, worker, loader, stack_bytes=0):
    return samples.summary(rank, 1, {1: Counter(worker), 2: Counter({loader: 100})}, stack_bytes=stack_bytes)


def times(*ranks):
    return [_rank_time("a", profiled(rank, *stacks)) for rank, stacks in enumerate(ranks)]


@pytest.mark.parametrize(
    ("ranks", "expected"),
    [
        ((SOUND, SOUND), []),
        ((({DATA: 31, FORWARD: 69}, IDLE), ({DATA: 13, FORWARD: 87}, IDLE)), []),
        ((WAITS, STARVED), ["rank 1 on a waits for data 84 % of the time, at train.py:11; its loader is in `decode`"]),
        (
            (STARVED, STARVED),
            ["all ranks wait for data, 84 % of the time, at train.py:11; their loaders are in `decode`"],
        ),
        (
            ((WAITS[0], DECODE), STARVED),
            ["all ranks wait for data, up to 84 % of the time, at train.py:11; their loaders are in `decode`"],
        ),
        (
            (({LOG: 84, FORWARD: 16}, IDLE), WAITS),
            ["rank 0 on a spends 84 % of the time at log (train.py:5) > wandb, and the others 0 %"],
        ),
    ],
)
def test_a_verdict_is_about_data_or_about_ranks_that_differ(ranks, expected):
    assert bottlenecks.findings(times(*ranks)) == expected


def test_equal_ranks_share_a_line():
    assert bottlenecks.overview(times(WAITS, WAITS, STARVED, WAITS)) == [
        "rank 2 on a: 84 % waiting for data, 16 % at <module> (train.py:12)",
        "ranks 0-1, 3: 84 % in collectives or the backward pass, 16 % at <module> (train.py:12)",
    ]


@pytest.mark.parametrize("with_stacks", [False, True])
def test_the_replies_of_a_thousand_nodes_fit_into_one_message(with_stacks):
    asked = len(to_ask([SimpleNamespace(slots=8)] * 1000, with_stacks=with_stacks))
    room = TOTAL_BYTES // asked // 8
    long = "ä" * 200
    worker = {(f"{long} (/me/{long}.py:{line})",): 1 for line in range(1000)} | {(DATA[0], f"f (/{long}.py:1)"): 5}
    found = profiled(7999, worker, (f"{long} (/me/a.py:1)", *DECODE), stack_bytes=room - 512 if with_stacks else 0)
    assert (asked, found.ByteSize() <= room) == (16 if with_stacks else 1000, True)
    assert sum(stack.count for stack in found.stacks) == (1105 if with_stacks else 0)


def test_only_main_threads_count_and_no_command_line_is_kept():
    frames = [{"name": 'process 7:"python --token=secret"', "file": ""}, {"name": "f", "file": "/a.py", "line": 2}]
    names = ('Process 7 Thread 7 "MainThread"', 'Process 7 Thread 8 "logger"')
    record = {"profiles": [{"name": name, "samples": [[0, 1]]} for name in names], "shared": {"frames": frames}}
    assert samples.main_threads(json.dumps(record).encode()) == {7: {("f (/a.py:2)",): 1}}


@pytest.mark.parametrize(
    ("frame", "source", "has_services", "expected"),
    [
        ("ask (/me/a.py:1)", "answer = input('go on?')", False, waits.TERMINAL),
        ("ask (/me/a.py:1)", "x = self.read_input(path)", False, ""),
        ("readinto (/usr/lib/python3.11/socket.py:1)", "", True, waits.SERVICE),
        ("readinto (/usr/lib/python3.11/socket.py:1)", "", False, ""),
        (f"recv ({TORCH}/distributed/distributed_c10d.py:1)", "group.recv([tensor])", True, ""),
        (f"_compile ({TORCH}/_dynamo/convert_frame.py:1)", "", False, waits.COMPILER),
        (f"_fn ({TORCH}/_dynamo/eval_frame.py:1)", "", False, ""),
    ],
)
def test_a_stack_shows_what_it_waits_for(frame, source, has_services, expected):
    assert waits.waits_for([frame, "<module> (/me/a.py:9)"], source, has_services=has_services) == expected


def test_a_service_is_described_by_its_ports_and_its_last_lines():
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert service_state._listening([os.getpid()]) >= {f"127.0.0.1:{server.getsockname()[1]}"}
    text = service_state.describe("service model", [], ["a", "b", "", "c", "d"])
    assert text == "service model listens on no TCP port; its last lines: b | c | d"


@pytest.mark.parametrize("has_gpu", [True, False])
def test_a_profile_of_gpus_without_a_finding_says_what_it_cannot_see(has_gpu):
    ranks = [pb.RankProfile(rank=rank, samples=200, has_gpu=has_gpu) for rank in (0, 1)]
    reply = pb.GetProfileReply(nodes=[pb.NodeProfile(node_name="a", ranks=ranks)], world_size=2)
    lines = []
    printer = SimpleNamespace(form="", for_programs=False, text=lambda line, **_: lines.append(line))
    profile(SimpleNamespace(call=lambda *_, **__: reply), SimpleNamespace(job="job", seconds=10), printer)
    assert (lines[0], HOST_ONLY in lines) == (bottlenecks.NOTHING, has_gpu)


def test_a_profile_is_cut_short_while_the_worker_still_frees_its_memory():
    code = "import os, time; data = b'1' * (400 << 20); print(flush=True); time.sleep(2); os.kill(os.getpid(), 9)"
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as worker:
        worker.stdout.readline()
        found = profiles.record(0, worker.pid, 60, threading.Event(), stack_bytes=0)
    assert "the worker ended after" in found.problem
