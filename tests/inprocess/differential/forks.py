"""A small launcher that forks its workers from this process, so a job takes a fraction of a second. It speaks the
protocol of rdzv/links/rounds_link.py."""

import json
import os
import random
import select
import signal
import socket
import sys
import time
import traceback
from contextlib import suppress
from dataclasses import dataclass

import torch.distributed as dist

from rdzv.api.links.rounds_link import ROUND_UID, VARIABLE
from rdzv.bare.wire import Channel, Gone

LIMIT_S = 120


class JobFailed(Exception):
    pass


def fork(function, log):
    """Return the pid of a process group in which a function runs."""
    sys.stdout.flush()
    if pid := os.fork():
        return pid
    code = 1
    try:
        os.setpgid(0, 0)
        with open(log, "a") as file:
            os.dup2(file.fileno(), 2)
        function()
        code = 0
    except BaseException:  # noqa: BLE001
        traceback.print_exc()
    finally:
        os._exit(code)


def end(pid):
    for kill in (os.kill, os.killpg):
        with suppress(ProcessLookupError):
            kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


@dataclass
class Worker:
    pid: int
    channel: Channel
    is_out: bool = False

    def code(self):
        """Return its exit code, or the negative signal. None: it runs."""
        found = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return found and (found.si_status if found.si_code == os.CLD_EXITED else -found.si_status)

    def post(self, **body):
        with suppress(Gone):
            self.channel.post(body)


class Job:
    """`train` runs in each worker, and returns its result. `sizes`: of the rounds; the last one stays."""

    def __init__(self, train, sizes, folder, *, survive=False, shuffle=None):
        self.rounds = 0
        self.log = folder / "log"
        self._train, self._sizes, self._folder = train, sizes, folder
        self._survive, self._shuffle = survive, shuffle
        self._workers, self._store = [], None
        self._until = time.monotonic() + LIMIT_S

    def run(self):
        """Return the results by rank. Raises JobFailed."""
        try:
            while True:
                self._form()
                self._wait(lambda codes: any(codes) or None not in codes)
                codes = [worker.code() for worker in self._workers]
                if not any(codes):
                    return [json.loads((self._folder / f"{rank}.json").read_text()) for rank in range(len(codes))]
                if -signal.SIGKILL not in codes or self.rounds > 5:
                    raise JobFailed(f"exit codes {codes}\n{self.log.read_text()}")
                self._break()
        finally:
            for pid in (self._store, *(worker.pid for worker in self._workers if worker)):
                end(pid)

    def _form(self):
        self.rounds += 1
        size = self._sizes[min(self.rounds, len(self._sizes)) - 1]
        common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": self._serve(), "TORCHELASTIC_USE_AGENT_STORE": "True"}
        common |= {"WORLD_SIZE": str(size), "RENDEZVOUSD_ROUND": str(self.rounds), ROUND_UID: f"r{self.rounds}"}
        while len(self._workers) > size:
            self._workers.remove(None)
        self._workers += [None] * (size - len(self._workers))
        if self._shuffle is not None:
            random.Random(self._shuffle).shuffle(self._workers)
        for rank, worker in enumerate(self._workers):
            variables = {**common, "RANK": str(rank), "LOCAL_RANK": str(rank)}
            if worker is None:
                self._workers[rank] = self._start(variables)
            else:
                worker.is_out = False
                worker.post(do="form", round=variables[ROUND_UID], set=variables, unset=[])

    def _serve(self):
        reading, writing = os.pipe()

        def serve():
            store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
            os.write(writing, str(store.port).encode())
            time.sleep(LIMIT_S)

        if self._store is not None:
            end(self._store)
        self._store = fork(serve, self.log)
        os.close(writing)
        with open(reading, "rb", buffering=0) as pipe:
            return pipe.read(5).decode()

    def _start(self, variables):
        ours, theirs = socket.socketpair()

        def work():
            ours.close()
            os.environ.update(variables)
            if self._survive:
                os.environ[VARIABLE] = f"{theirs.fileno()}:{os.fstat(theirs.fileno()).st_ino}"
            result = self._train()
            (self._folder / f"{os.environ['RANK']}.json").write_text(json.dumps(result))

        with theirs:
            return Worker(fork(work, self.log), Channel(ours))

    def _break(self):
        if self._survive:
            for worker in self._workers:
                worker.post(do="break", round=f"r{self.rounds}")
            self._wait(lambda codes: all(it.is_out or code for it, code in zip(self._workers, codes, strict=True)))
        for rank, worker in enumerate(self._workers):
            if not worker.is_out:
                end(worker.pid)
                worker.channel.close()
                self._workers[rank] = None

    def _wait(self, is_over):
        while not is_over(codes := [worker.code() for worker in self._workers]):
            if time.monotonic() > self._until:
                raise JobFailed(f"no end after {LIMIT_S} s, exit codes {codes}\n{self.log.read_text()}")
            running = {it.channel: it for it, code in zip(self._workers, codes, strict=True) if code is None}
            for channel in select.select(list(running), [], [], 0.01)[0]:
                with suppress(Gone):
                    running[channel].is_out |= any(body["is"] == "out" for body, _ in channel.receive())
