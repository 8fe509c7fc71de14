"""When the zygote learns, and when a restart waits for it. The clock is simulated."""

import os
from dataclasses import asdict
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from rdzv.bare.warm import warming, worker_imports
from rdzv.bare.warm.head_start import UNKNOWN_LIMIT_S, HeadStart
from rdzv.bare.warm.preload.import_log import ImportLogWriter
from rdzv.node.processes.facts import ZygotePlan


@pytest.mark.parametrize(
    ("imports_s", "ahead_s", "waits"),
    [(20, 14, False), (20, 15, True), (1, 10, False), (None, 1, False), (None, 2, True)],
)
def test_workers_wait_only_for_a_zygote_that_is_far_enough_ahead(imports_s, ahead_s, waits):
    assert HeadStart(100, imports_s, least_s=2).is_enough(100 + ahead_s) == waits


def test_a_pause_adds_nothing_to_a_head_start():
    head_start = HeadStart(0, 20, least_s=2)
    head_start.pause(5)
    head_start.pause(30)
    assert not head_start.is_enough(50)
    head_start.resume(50)
    assert [head_start.is_enough(now) for now in (59, 60)] == [False, True]


@pytest.mark.parametrize(("imports_s", "least_s", "limit_s"), [(20, 2, 35), (None, 2, UNKNOWN_LIMIT_S), (None, 10, 60)])
def test_all_restarts_share_one_limit_of_their_wait(imports_s, least_s, limit_s):
    head_start = HeadStart(0, imports_s, least_s)
    head_start.begin_wait(50)
    head_start.begin_wait(55)
    assert head_start.is_enough(49 + limit_s)
    assert not head_start.is_enough(50 + limit_s)


class Node:
    """The spawner's side of learning, with one worker that has started at 0 and with stand-ins for zygotes."""

    def __init__(self, **more):
        plan = ZygotePlan(worker_argv=(), env={}, modules=(), later=("named",), learns=True, stagger_s=3.0, **more)
        self.now = 0.0
        self.idle_share = 1.0
        self.tasks = []
        self.warming = warming.Warming(asdict(plan), id)
        self.in_use = Mock(ready=True, generation=0, took_s=1.0, fork_warm_zygote=self._fork)

    def start(self):
        self.log = ImportLogWriter(os.dup(self.warming.workers.open(1, 0)))
        self.warming.worker_starts(["hook"])

    def _fork(self, task):
        self.tasks.append(task)
        return Mock(pid=0, ready=True, left_out={}, untested=[], import_began=self.now)

    def imports(self, name, seconds):
        self.log._write(f"B\t{name}\t\nE\t{name}\t{seconds}")

    def run(self, seconds):
        for _ in range(2 * seconds):
            self.now += 0.5
            assert not self.warming.is_outdated(self.now, self.in_use)
            self.warming.advance(self.now, self.in_use, is_round=True)


@pytest.fixture
def node(monkeypatch, request):
    node = Node(**getattr(request, "param", {}))
    for module in (warming, worker_imports):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: node.now))
    monkeypatch.setattr(warming.proc_tree, "idle_s", lambda: 1000 + node.idle_share * node.now)
    node.start()
    yield node
    node.warming.workers.close(1)


def test_a_worker_that_keeps_importing_delays_the_lesson_only_for_a_while(node):
    for second in range(65):
        node.imports(f"module{second}", 0.1)
        node.run(1)
    [task] = node.tasks
    assert (task["is_slow"], task["named"]) == (False, ["named"])


def test_a_lesson_does_not_wait_for_the_slow_import_of_named_modules(node):
    node.run(21)
    node.imports("late", 5)
    node.run(6)
    assert [(task["is_slow"], task["named"]) for task in node.tasks] == [(True, ["named"]), (False, ["named"])]


def test_a_new_module_in_each_of_many_rounds_causes_few_lessons(node):
    for number in range(200):
        node.imports(f"generated{number}", 0.011)
        node.run(6)
        node.warming.take_ready()
    assert sum(bool(task["steps"]) for task in node.tasks) <= 7
    node.imports("costly", 5)
    node.run(6)
    assert node.tasks[-1]["steps"][-1][0] == "costly"


FREE = {"has_free_cpu": True}


@pytest.mark.parametrize(
    ("node", "is_idle", "module", "at_once"),
    [
        (FREE, True, "transformers", True),
        (FREE, False, "transformers", False),
        (FREE, True, "torch._dynamo", False),
        ({}, True, "transformers", False),
    ],
    indirect=["node"],
)
def test_only_a_free_processor_learns_a_framework_beside_the_first_workers(node, is_idle, module, at_once):
    node.idle_share = 0.9 if is_idle else 0.3
    node.log._write(f"B\t{module}\t")
    node.run(1)
    assert [(task["reads_source"], task["hooks"]) for task in node.tasks] == [(True, ["hook"])] * at_once


@pytest.mark.parametrize("node", [FREE], indirect=True)
def test_a_guess_that_ends_after_the_workers_imports_leaves_nothing_out_for_good(node):
    node.imports("transformers", 5)
    node.run(10)
    node.warming.zygote.left_out = {"transformers": ["transformers", "reads a variable that is not known yet"]}
    node.warming.take_ready()
    node.warming.advance(node.now, node.in_use, is_round=True)
    assert [(task["reads_source"], task["left_out"]) for task in node.tasks] == [(True, {}), (False, {})]
