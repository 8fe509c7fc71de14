"""What a launcher sees of a real worker that pauses."""

import contextlib
import subprocess
import sys
import time

import pytest

from rdzv.node.agent.diagnosis.pause_watch import PauseWatch
from rdzv.node.launcher.watch import evidence
from rdzv.node.launcher.watch.pages import WorkerPage
from rdzv.node.launcher.watch.pauses import PauseProbe
from rdzv.page.layout import PATH, STACK, Word
from rdzv.page.motion import Line, Trail
from tests.support.e2e.harness import WORKERS, until

STILL_LOOKS = 5


class Worker:
    def __init__(self, page, process):
        self.page = page
        self.process = process

    def _order(self, line):
        print(line, file=self.process.stdin, flush=True)
        assert self.process.stdout.readline() == "\n"

    @contextlib.contextmanager
    def pausing(self, kind):
        self._order(kind)
        try:
            yield
        finally:
            self._order("")

    @contextlib.contextmanager
    def watched(self):
        """Yield a function that looks at the worker, and returns its PauseWatch."""
        watch = PauseWatch(self.page.reading(), None)

        def look():
            watch.add(probe.look())
            return watch

        with contextlib.closing(PauseProbe(self.page, self.process.pid, self.page.idle_s)) as probe:
            until(lambda: probe.look().place, "the worker samples its stack")
            yield look


@pytest.fixture(scope="module")
def worker(tmp_path_factory):
    page = WorkerPage(str(tmp_path_factory.mktemp("pauses") / "page"), evidence=True)
    page.words[Word.WATCHES_PAUSES] = 1
    variables = {PATH: page.path, "GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, WORKERS / "pauser.py"]
    with subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield Worker(page, process)
    assert process.returncode == 0


@pytest.mark.parametrize(
    ("kind", "work"),
    [
        ("computes", "it runs Python code"),
        ("writes", "it reads or writes data"),
        ("uploads", "it reads or writes data"),
        ("loader_writes", "it reads or writes data"),
        ("loader_fetches", "it reads or writes data"),
        ("reduces", "its collectives finish"),
    ],
)
def test_work_is_seen(worker, kind, work):
    with worker.pausing(kind), worker.watched() as look:
        until(lambda: look().work == work, work)
        assert look().long_s == 3 * 3600


@pytest.mark.parametrize("kind", ["sleeps", "spins", "loader_sleeps", "saves"])
def test_load_and_the_traffic_of_loggers_and_of_our_signal_are_no_work(worker, kind):
    def still_watch():
        with worker.watched() as look:
            for _ in range(STILL_LOOKS):
                look()
                evidence.stack_by_signal(worker.process.pid, worker.page.path + STACK)
                time.sleep(0.03)
            watch = look()
        return not watch.work and watch.saves == (kind == "saves")

    worker.page.words[Word.SAVING] = kind == "saves"  # test_saves.py shows who writes it
    with worker.pausing(kind):
        until(still_watch, "nothing moves")  # the worker may still be on its way to the pause


@pytest.mark.parametrize(("lines", "new_places"), [("1111", 0), ("1122", 1), ("1212", 0), ("1231", 2)])
def test_a_thread_that_goes_back_and_forth_reaches_no_new_place(lines, new_places):
    trail = Trail()
    for count, number in enumerate(lines):
        trail.add([Line("/lib/python3/queue.py", "get", count), Line("train.py", "main", int(number))])
    assert trail.new_places == new_places
