"""Run a program without a launcher, without `rdzv` and without faults."""

import contextlib
import os
import subprocess
import tempfile
import threading
from pathlib import Path

from tests.lives.cluster import POLL_S
from tests.lives.forking.interpreters import VARIABLES
from tests.lives.history import Job
from tests.lives.listener import listening
from tests.support.ports import free_port

WITHOUT_US = Path(__file__).parent / "worker" / "without_us.py"
LIMIT_S = 300


def run_plainly(program, python, argument, starts):
    """Return the jobs in which the script trains to its end. It is stopped and started again at each of `starts`."""
    is_given = program.driver == "trainer" and not program.has("resume")
    if any(start.step for start in starts):
        program = program.resuming()
    with tempfile.TemporaryDirectory(prefix="reference-") as name:
        folder = Path(name)
        command = [python, str(WITHOUT_US), "train.py", argument]
        jobs = []
        for start, stop in zip(starts, [*starts[1:], None], strict=True):
            # A script that has asked for no checkpoint does not expect `eval_on_start` in the middle of its training.
            script = program.minus("evaluation_first") if is_given and start.step else program
            (folder / "train.py").write_text(script.source())
            jobs.append(_PlainJob(start, stop, program.has("stop")).run(command, folder))
        return jobs


class _PlainJob:
    def __init__(self, start, stop, saves_at_signal):
        self._start = start
        self._stop = stop
        self._saves_at_signal = saves_at_signal
        self._job = Job("reference")
        self._stopped_ranks = set()
        self._has_ended = threading.Event()

    def run(self, command, folder):
        world = self._start.world
        log = folder / "log"
        environ = os.environ | VARIABLES | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
        environ |= {"WORLD_SIZE": str(world), "LOCAL_WORLD_SIZE": str(world), "GROUP_WORLD_SIZE": "1"}
        environ |= {"GROUP_RANK": "0", "TORCHELASTIC_RUN_ID": "plain", "RENDEZVOUSD_ROUND": str(self._start.round)}
        with listening(self._answer) as address, log.open("w") as output, contextlib.ExitStack() as stack:
            stack.callback(self._has_ended.set)
            workers = []
            for rank in map(str, range(world)):
                own = environ | {"RANK": rank, "LOCAL_RANK": rank, "LIFE_SOCKET": address}
                worker = subprocess.Popen(command, cwd=folder, env=own, stdout=output, stderr=output)
                workers.append(stack.enter_context(worker))
                stack.callback(worker.kill)
            for _ in range(int(LIMIT_S / POLL_S)):
                if len(self._stopped_ranks) == world or all(worker.poll() is not None for worker in workers):
                    break
                self._has_ended.wait(POLL_S)
        self._job.codes = [max(abs(worker.returncode) for worker in workers)]
        self._job.console = log.read_text()
        return self._job

    def _answer(self, report):
        stop = self._stop
        if stop and report.training == stop.training:
            if report.place == "finished" or (report.place == "begin" and report.step > max(stop.step, stop.reached)):
                self._stopped_ranks.add(report.rank)
                self._has_ended.wait()
                return None
            if self._saves_at_signal and (report.place, report.step) == ("updated", stop.step):
                return b"terminate"
        self._job.reports.append(report)
        return None
