"""A training on two nodes that survives faults: `make demo`.

It starts a daemon and two nodes on this machine, each with two workers that learn handwritten digits. Their script,
digits.py, has the four lines of a hand-written loop, and saves no checkpoint. The demo kills a worker, kills a whole
node, and starts that node again. At the end it prints how long each recovery took, and how many steps it repeated. It
waits for the output of other processes, never for a fixed time.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import psutil

TRAINING = Path(__file__).with_name("digits.py")
WORKERS = 2  # per node
EPOCHS = 1000  # the demo ends the training sooner
STEP_DELAY_S = 0.06  # makes an epoch last about 1.5 s, so that there is time for faults
STEPS_BEFORE_FAULT = 10  # after the end of an epoch, which has 23
REPEATED_MAX = 2  # steps for each fault, unless a worker prints another limit, as on a busy machine
ACCURACY_MIN = 0.95

START_BOUND_S = 120.0  # to import torch and scikit-learn four times on a busy machine
NOTICE_BOUND_S = 30.0
AGAIN_BOUND_S = 120.0
END_BOUND_S = 180.0

RESUMES = r"rdzv: resuming from the \w+ of step \d+"
COLOURS = {"demo": "1", "daemon": "35", "node-a": "36", "node-b": "33"}


class DemoFailed(Exception):
    """An expected event did not happen; the text says which."""


@dataclass(frozen=True, slots=True)
class Line:
    """A printed line, with its source and time (monotonic, seconds)."""

    at: float
    source: str
    text: str


class Output:
    """Prints the lines of all processes with their source, and keeps them. Thread-safe."""

    def __init__(self) -> None:
        self.began = time.monotonic()
        self._lines: list[Line] = []
        self._changed = threading.Condition()
        self._coloured = sys.stdout.isatty()

    def log(self, source: str, text: str) -> None:
        """Print and keep one line."""
        line = Line(time.monotonic(), source, text.rstrip())
        with self._changed:
            self._lines.append(line)
            self._changed.notify_all()
            self._print(line.at, source, line.text)

    def demo(self, text: str) -> float:
        """Print a line of the demo itself; return its time."""
        self.log("demo", text)
        return time.monotonic()

    def find(self, pattern: str, since: float, sources: Iterable[str] = ("node-a", "node-b")) -> Line | None:
        """Return the first line since then that matches the pattern."""
        with self._changed:
            return next(
                (x for x in self._lines if x.at >= since and x.source in sources and re.search(pattern, x.text)), None
            )

    def findall(self, pattern: str) -> list[str]:
        """Return the matches of the pattern's group in all lines."""
        with self._changed:
            return [match for line in self._lines for match in re.findall(pattern, line.text)]

    def wait_for_more(self, timeout_s: float) -> None:
        """Wait for the next line."""
        with self._changed:
            self._changed.wait(timeout_s)

    def tail(self, source: str, count: int = 25) -> list[str]:
        """Return the last lines of one source."""
        with self._changed:
            return [line.text for line in self._lines if line.source == source][-count:]

    def _print(self, at: float, source: str, text: str) -> None:
        name = f"{source:<6}"
        if self._coloured:
            name = f"\033[{COLOURS[source]}m{name}\033[0m"
        print(f"{at - self.began:6.1f} s  {name} | {text}", flush=True)


@dataclass
class Processes:
    """The processes of the demo. On exit all of them are killed, with everything that they started."""

    output: Output
    port: int
    folder: Path
    token: str = field(default_factory=secrets.token_hex)
    running: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    _started: set[str] = field(default_factory=set)
    _seen: dict[int, psutil.Process] = field(default_factory=dict)  # all processes ever found below them

    def start_daemon(self) -> None:
        """Wait until the daemon accepts connections."""
        self._start("daemon", [command("rendezvousd"), "--listen", f"127.0.0.1:{self.port}", "--backend=memory"])
        give_up_at = time.monotonic() + START_BOUND_S
        while not self._listens():
            self.check()
            if time.monotonic() > give_up_at:
                raise DemoFailed(f"the daemon does not listen on port {self.port} after {START_BOUND_S:.0f} s")
            self.output.wait_for_more(0.05)

    def start_node(self, name: str) -> None:
        """Start one launcher, as on a separate machine."""
        options = [
            "--rescue",
            f"--rescue-dir={self.folder / 'rescues'}",
            "--nnodes=1:2",
            f"--nproc-per-node={WORKERS}",
            "--max-restarts=3",
            f"--rdzv-endpoint=127.0.0.1:{self.port}",
            "--rdzv-id=demo",
            f"--node-name={name}",
        ]
        script = [
            str(TRAINING),
            f"--epochs={EPOCHS}",
            f"--step-delay={STEP_DELAY_S}",
            f"--stop-file={self.folder / 'stop'}",
            f"--step-log={self.folder / 'steps'}",
        ]
        self._start(name, [command("rdzvrun"), *options, *script])

    def steps(self, in_round: int | None = None) -> list[int]:
        """Return the steps that any worker has finished, by the script's own log."""
        lines = re.findall(r"(\d+) (\d+)\n", (self.folder / "steps").read_text())
        return [int(step) for number, step in lines if in_round in (None, int(number))]

    def wait_for_middle_of_epoch(self) -> None:
        """Wait for some steps. Call it at the end of an epoch."""
        wanted, give_up_at = max(self.steps()) + STEPS_BEFORE_FAULT, time.monotonic() + AGAIN_BOUND_S
        while max(self.steps()) < wanted:
            if time.monotonic() > give_up_at:
                raise DemoFailed(f"step {wanted}: not within {AGAIN_BOUND_S:.0f} s")
            self.output.wait_for_more(0.02)

    def workers(self, name: str) -> list[psutil.Process]:
        """Return the node's training processes, oldest first."""
        launcher = psutil.Process(self.running[name].pid)
        found = []
        for process in launcher.children(recursive=True):
            self._seen[process.pid] = process
            with contextlib.suppress(psutil.NoSuchProcess):
                if str(TRAINING) in process.cmdline():
                    found.append(process)
        if not found:
            raise DemoFailed(f"{name} has no worker processes")
        return sorted(found, key=lambda process: process.create_time())

    def kill_node(self, name: str) -> float:
        """Send SIGKILL to the launcher only; return the time just before."""
        launcher = self.running.pop(name)
        killed_at = time.monotonic()
        launcher.kill()
        launcher.wait()
        return killed_at

    def check(self) -> None:
        """Raise DemoFailed if a process has ended that should run."""
        for name, process in self.running.items():
            if process.poll() is not None:
                raise DemoFailed(f"{name} has ended by itself, with exit code {process.returncode}")

    def wait_for(self, what: str, pattern: str, since: float, bound_s: float) -> Line:
        """Return the first matching line of a node since then. Raises DemoFailed if there is none in time."""
        give_up_at = time.monotonic() + bound_s
        while (line := self.output.find(pattern, since)) is None:
            self.check()
            if time.monotonic() > give_up_at:
                raise DemoFailed(f"{what}: not within {bound_s:.0f} s")
            self.output.wait_for_more(0.2)
        return line

    def wait_for_zygotes(self) -> None:
        """Wait until both nodes have preloaded what the script imports. A fault before that costs these imports."""
        self.output.demo("waiting until the zygotes have learned the script's imports; the training goes on")
        give_up_at = time.monotonic() + START_BOUND_S
        while [node["learning"] for node in json.loads(self.startup("-o", "json"))] != ["learned"] * 2:
            if time.monotonic() > give_up_at:
                raise DemoFailed(f"the zygotes have not learned the imports after {START_BOUND_S:.0f} s")
            self.wait_for("an epoch", r"epoch \d+/", time.monotonic(), AGAIN_BOUND_S)
        self.wait_for("an epoch", r"epoch \d+/", time.monotonic(), AGAIN_BOUND_S)

    def startup(self, *options: str) -> str:
        """Return the output of `rdzvctl startup`. Raises DemoFailed."""
        arguments = [command("rdzvctl"), "startup", f"--endpoint=127.0.0.1:{self.port}", *options]
        env = {**os.environ, "RENDEZVOUSD_TOKEN": self.token}
        done = subprocess.run(arguments, env=env, capture_output=True, text=True, check=False)
        if done.returncode:
            raise DemoFailed(done.stderr.strip())
        return done.stdout

    def wait_for_end(self, name: str, bound_s: float) -> None:
        """Wait until the process has ended. Raises DemoFailed if this takes too long, or if its exit code is not 0."""
        process = self.running.pop(name)
        try:
            code = process.wait(bound_s)
        except subprocess.TimeoutExpired:
            self.running[name] = process
            raise DemoFailed(f"{name} has not ended after {bound_s:.0f} s") from None
        if code != 0:
            raise DemoFailed(f"{name} has ended with exit code {code}")

    def clear(self) -> None:
        """Kill all remaining processes."""
        for process in self.running.values():
            with contextlib.suppress(psutil.NoSuchProcess):
                self._seen |= {p.pid: p for p in psutil.Process(process.pid).children(recursive=True)}
        for process in self.running.values():
            process.kill()
            process.wait()
        for left in self._seen.values():
            with contextlib.suppress(psutil.NoSuchProcess):
                left.kill()  # psutil notices if the pid belongs to another process now
        psutil.wait_procs(list(self._seen.values()), timeout=5)

    def _start(self, name: str, arguments: list[str]) -> None:
        accuracy_line = " ".join([Path(arguments[0]).name, *(shorten_paths(argument) for argument in arguments[1:])])
        self.output.demo(
            f"$ {accuracy_line}" if name not in self._started else f"{name} is started again with the same command"
        )
        self._started.add(name)
        process = subprocess.Popen(
            arguments,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # Ctrl-C is for the demo, which stops the others
            env={**os.environ, "RENDEZVOUSD_TOKEN": self.token},  # other processes cannot join
        )
        self.running[name] = process
        threading.Thread(target=self._listen, args=(name, process), daemon=True).start()

    def _listen(self, name: str, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            if line.strip():
                self.output.log(name, line.decode(errors="replace"))

    def _listens(self) -> bool:
        with socket.socket() as knock:
            knock.settimeout(1.0)
            return knock.connect_ex(("127.0.0.1", self.port)) == 0


@dataclass(frozen=True, slots=True)
class Recovery:
    """One line of the final table, in seconds. None: does not apply."""

    what: str
    noticed_s: float | None  # until a launcher prints that the round is over
    ranks_s: float  # until a launcher has new ranks and starts its workers
    training_s: float  # until all workers have imported torch, connected, and restored the last step
    repeated: int | None = None  # finished steps that were made again


def run_steps(processes: Processes) -> list[str]:
    """Run all steps. Return the lines of the final table."""
    output = processes.output
    processes.start_daemon()
    began = time.monotonic()
    processes.start_node("node-a")
    processes.start_node("node-b")
    training = wait_for_training(processes, 2 * WORKERS, began, START_BOUND_S, "ready to train")
    recoveries = [Recovery("both nodes started", None, wait_for_ranks(processes, began) - began, training.at - began)]
    processes.wait_for_zygotes()

    recoveries.append(fail_worker(processes, "node-b"))
    for line in ("$ rdzvctl startup", *processes.startup().splitlines()):
        output.demo(line)
    recoveries.append(fail_node(processes, "node-b"))

    began = time.monotonic()
    processes.start_node("node-b")
    training = wait_for_training(processes, 2 * WORKERS, began, AGAIN_BOUND_S)
    recoveries.append(
        Recovery("node-b started again", None, wait_for_ranks(processes, began) - began, training.at - began)
    )

    processes.wait_for("20 epochs", r"epoch ([2-9]\d|\d{3})/", 0.0, END_BOUND_S)
    (processes.folder / "stop").touch()
    for name in ("node-a", "node-b"):
        processes.wait_for_end(name, END_BOUND_S)
    finished_at = time.monotonic()
    pattern = r"accuracy on \d+ held-out digits: ([0-9.]+)"
    accuracy_line = re.search(pattern, processes.wait_for("the accuracy", pattern, began, NOTICE_BOUND_S).text)
    assert accuracy_line is not None
    accuracy = float(accuracy_line[1])
    if accuracy < ACCURACY_MIN:
        raise DemoFailed(f"the accuracy is {accuracy:.4f}, below {ACCURACY_MIN}")
    processes.running["daemon"].terminate()
    processes.wait_for_end("daemon", NOTICE_BOUND_S)
    ending = f"finished after {finished_at - output.began:.0f} s, accuracy {accuracy:.4f} on held-out digits"
    return [*table(recoveries), ending]


def fail_worker(processes: Processes, name: str) -> Recovery:
    """Kill the youngest worker of a node. All workers restart and continue."""
    victim = processes.workers(name)[-1]
    processes.wait_for_middle_of_epoch()
    killed_at = processes.output.demo(f"kill -9 {victim.pid}   (a worker of {name})")
    victim.kill()
    return wait_for_recovery(processes, f"a worker of {name} killed", killed_at, 2 * WORKERS)


def fail_node(processes: Processes, name: str) -> Recovery:
    """Kill a node's launcher. Its workers die with it, and the other node continues alone."""
    orphans = processes.workers(name)
    processes.wait_for("an epoch", r"epoch \d+/", time.monotonic(), AGAIN_BOUND_S)
    processes.wait_for_middle_of_epoch()
    processes.output.demo(f"kill -9 {processes.running[name].pid}   (the launcher of {name}: the whole node)")
    killed_at = processes.kill_node(name)
    _, alive = psutil.wait_procs(orphans, timeout=NOTICE_BOUND_S)
    if alive:
        raise DemoFailed(f"{len(alive)} workers of {name} are still alive after {NOTICE_BOUND_S:.0f} s")
    return wait_for_recovery(processes, f"{name} killed", killed_at, WORKERS)


def wait_for_recovery(processes: Processes, what: str, killed_at: float, world: int) -> Recovery:
    """Wait until the round is over, ranks are assigned again, and training continues in a world of that size."""
    noticed = processes.wait_for("a launcher notices", r"round \d+ is over", killed_at, NOTICE_BOUND_S)
    ranks_at = wait_for_ranks(processes, killed_at)
    training = wait_for_training(processes, world, killed_at, AGAIN_BOUND_S)
    broken = int(re.findall(r"round (\d+) is over", noticed.text)[0])
    resumed = int(re.findall(r"of step (\d+)", training.text)[0])
    repeated = max(processes.steps(broken)) - resumed
    limits = processes.output.findall(r"A failure repeats up to (\d+) steps")
    if repeated > max([REPEATED_MAX, *map(int, limits)]):
        raise DemoFailed(f"{what}: {repeated} steps were repeated")
    return Recovery(what, noticed.at - killed_at, ranks_at - killed_at, training.at - killed_at, repeated)


def wait_for_ranks(processes: Processes, since: float) -> float:
    """Return when the first launcher had ranks for its workers."""
    return processes.wait_for("new ranks", r"round \d+: \d+ nodes?, ranks? ", since, AGAIN_BOUND_S).at


def wait_for_training(processes: Processes, world: int, since: float, bound_s: float, begins: str = RESUMES) -> Line:
    """Wait until training runs in a world of this size, which the next epoch proves. Return the line `begins`."""
    line = processes.wait_for(f"training in a world of {world}", begins, since, bound_s)
    processes.wait_for(f"an epoch in a world of {world}", rf"epoch \d+/.* world of {world}$", line.at, bound_s)
    return line


def table(recoveries: list[Recovery]) -> list[str]:
    """Return the lines of the final table."""
    lines = [f"{'what happened':<26}{'noticed after':>16}{'new ranks after':>18}{'training after':>17}  steps repeated"]
    for recovery in recoveries:
        noticed = "" if recovery.noticed_s is None else f"{recovery.noticed_s:.2f} s"
        times = f"{noticed:>16}{recovery.ranks_s:>16.2f} s{recovery.training_s:>15.2f} s"
        lines.append(f"{recovery.what:<26}{times}{'' if recovery.repeated is None else recovery.repeated:>16}".rstrip())
    return lines


def shorten_paths(argument: str) -> str:
    """Return paths as users would type them."""
    return argument.replace(f"{TRAINING.parent.parent}/", "").replace(tempfile.gettempdir() + "/", "")


def command(name: str) -> str:
    """Return the path of a program in this Python's environment. Raises DemoFailed."""
    path = Path(sys.executable).with_name(name)
    if not path.exists():
        raise DemoFailed(f"{path} is not installed: run `make demo`, or `pip install -e '.[torch,dev]'`")
    return str(path)


def free_port() -> int:
    """Return a free port of the loopback interface."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port: int = listener.getsockname()[1]
        return port


@contextlib.contextmanager
def cast_on_stage() -> Iterator[Processes]:
    """Provide the processes and their folder, and remove both at the end."""
    with tempfile.TemporaryDirectory(prefix="rdzv-demo-") as folder:
        processes = Processes(Output(), free_port(), Path(folder))
        try:
            yield processes
        finally:
            for each in (signal.SIGINT, signal.SIGTERM):
                signal.signal(each, signal.SIG_IGN)  # a second Ctrl-C must not leave processes behind
            processes.clear()


def main() -> int:
    """Return 0 if all steps succeeded, 1 if one failed, and 130 if interrupted."""
    for each in (signal.SIGINT, signal.SIGTERM):
        signal.signal(each, signal.default_int_handler)  # SIGTERM has the same effect as Ctrl-C
    try:
        with cast_on_stage() as processes:
            try:
                summary = run_steps(processes)
            except DemoFailed as failure:
                for source in processes.running:
                    print(
                        f"\n--- the last lines of {source}", *processes.output.tail(source), sep="\n", file=sys.stderr
                    )
                print(f"\nthe demo failed: {failure}", file=sys.stderr)
                return 1
    except KeyboardInterrupt:
        print("\ninterrupted; all started processes have ended", file=sys.stderr)
        return 130
    print("", *summary, sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
