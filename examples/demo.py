"""One training through four events: `make demo`.

It starts a daemon and two nodes on this machine. Their script, digits_trainer.py, is an ordinary one of Hugging Face
Trainer. A worker crashes, a worker hangs, a node dies, and a node joins. At the end it prints what each event has cost,
and compares the weights with those of a run without faults. It waits for output, never for a fixed time.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import psutil
from safetensors.numpy import load_file

TRAINING = Path(__file__).resolve().with_name("digits_trainer.py")
HANG_S = 8
SAVE_STEPS = 20  # as in the script
STEPS_BEFORE_FAULT = 7  # after a checkpoint
ROUNDING = 1e-3  # the largest difference of a weight that another order of the sums explains

START_BOUND_S = 180.0  # to import torch and Transformers on a busy machine
NOTICE_BOUND_S = 60.0
SIGNALS = signal.SIGINT, signal.SIGTERM  # each ends the demo

ON_ONE_MACHINE = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "TP_SOCKET_IFNAME": "lo"}
COLOURS = {"demo": "1", "daemon": "35", "node-a": "36", "node-b": "33", "node-c": "32", "no-faults": "34"}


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

    def find(self, pattern: str, since: float) -> Line | None:
        """Return the first line since then that matches the pattern."""
        with self._changed:
            return next((x for x in self._lines if x.at >= since and re.search(pattern, x.text)), None)

    def wait_for_more(self, timeout_s: float) -> None:
        """Wait for the next line."""
        with self._changed:
            self._changed.wait(timeout_s)

    def tail(self, source: str, count: int = 25) -> list[str]:
        """Return the last lines of one source."""
        with self._changed:
            return [line.text for line in self._lines if line.source == source][-count:]

    def _print(self, at: float, source: str, text: str) -> None:
        name = f"{source:<9}"
        if self._coloured:
            name = f"\033[{COLOURS[source]}m{name}\033[0m"
        print(f"{at - self.began:6.1f} s  {name} | {text}", flush=True)


@dataclass(frozen=True, slots=True)
class Step:
    """A line of the script's own log."""

    number: int
    workers: int
    pid: int  # of rank 0, so each round has another one
    at: float  # by time.time


@dataclass
class Processes:
    """The processes of the demo. On exit all of them are killed, with everything that they started."""

    output: Output
    port: int
    folder: Path
    token: str = field(default_factory=secrets.token_hex)
    running: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    _seen: dict[int, psutil.Process] = field(default_factory=dict)  # all processes ever found below them

    def start_daemon(self) -> None:
        """Wait until the daemon accepts connections."""
        options = [f"--listen=127.0.0.1:{self.port}", "--backend=memory", "--log-level=warning"]
        self._start("daemon", [command("rendezvousd"), *options])
        self.wait_until("the daemon listens", self._listens)

    def start_node(self, name: str) -> None:
        """Start one launcher, as on a separate machine."""
        options = [
            "--nnodes=1:2",
            "--max-restarts=3",
            f"--hang-timeout={HANG_S}",
            "--checkpoint-dir=out",
            "--resume-args=--resume {}",
            f"--rdzv-endpoint=127.0.0.1:{self.port}",
            "--local-addr=127.0.0.1",
            "--rdzv-id=demo",
            f"--node-name={name}",
        ]
        self._start(name, [command("rdzvrun"), *options, str(TRAINING)])

    def start_without_faults(self) -> None:
        """Start the same training without faults, in its own folder."""
        (folder := self.folder / "no-faults").mkdir()
        (folder / "hurry").touch()
        self._start("no-faults", [command("rdzvrun"), "--standalone", "--nproc-per-node=2", str(TRAINING)], folder)

    def steps(self) -> list[Step]:
        """Return all that the job has made, also repeated ones."""
        log = self.folder / "out" / "steps"
        lines = re.findall(r"(\d+) (\d+) (\d+) (\S+)\n", log.read_text() if log.exists() else "")
        return [Step(int(number), int(workers), int(pid), float(at)) for number, workers, pid, at in lines]

    def wait_for_unsaved_steps(self) -> None:
        """Wait until a fault would lose some steps."""
        known = len(self.steps())
        self.wait_until(
            "steps", lambda: any(it.number % SAVE_STEPS == STEPS_BEFORE_FAULT for it in self.steps()[known:])
        )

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

    def kill_node(self, name: str) -> None:
        """Send SIGKILL to the launcher only. Its workers must die with it."""
        orphans, launcher = self.workers(name), self.running.pop(name)
        launcher.kill()
        launcher.wait()
        if alive := psutil.wait_procs(orphans, timeout=NOTICE_BOUND_S)[1]:
            raise DemoFailed(f"{len(alive)} workers of {name} are still alive after {NOTICE_BOUND_S:.0f} s")

    def check(self) -> None:
        """Raise DemoFailed if a process has ended that should run."""
        for name, process in self.running.items():
            code = process.poll()
            if code is not None and (name, code) != ("no-faults", 0):
                raise DemoFailed(f"{name} has ended by itself, with exit code {code}")

    def wait_until(self, what: str, holds: Callable[[], object], pause_s: float = 0.02) -> None:
        """Raises DemoFailed if it does not hold in time."""
        give_up_at = time.monotonic() + START_BOUND_S
        while not holds():
            self.check()
            if time.monotonic() > give_up_at:
                raise DemoFailed(f"{what}: not within {START_BOUND_S:.0f} s")
            time.sleep(pause_s)

    def wait_for_zygotes(self) -> None:
        """Wait until both nodes have preloaded what the script imports. A fault before that costs these imports."""
        self.output.demo("the nodes train, and preload the script's imports for their restarts")

        def have_learned() -> bool:
            return [node["learning"] for node in json.loads(self.startup("-o", "json"))] == ["learned"] * 2

        self.wait_until("the nodes learn the imports", have_learned, pause_s=1.0)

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
        try:
            code = self.running[name].wait(bound_s)
        except subprocess.TimeoutExpired:
            raise DemoFailed(f"{name} has not ended after {bound_s:.0f} s") from None
        if code != 0:
            raise DemoFailed(f"{name} has ended with exit code {code}")
        del self.running[name]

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

    def _start(self, name: str, arguments: list[str], folder: Path | None = None) -> None:
        self.output.demo(f"$ {shlex.join([Path(arguments[0]).name, *map(shorten_paths, arguments[1:])])}")
        process = subprocess.Popen(
            arguments,
            cwd=folder or self.folder,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # Ctrl-C is for the demo, which stops the others
            env={**os.environ, "RENDEZVOUSD_TOKEN": self.token, **ON_ONE_MACHINE},  # other processes cannot join
        )
        self.running[name] = process
        threading.Thread(target=self._listen, args=(name, process), daemon=True).start()

    def _listen(self, name: str, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            if line.strip():
                self.output.log(name, line.decode(errors="replace").removeprefix(f"[{name}] "))

    def _listens(self) -> bool:
        with socket.socket() as knock:
            knock.settimeout(1.0)
            return knock.connect_ex(("127.0.0.1", self.port)) == 0


@dataclass(frozen=True, slots=True)
class Cost:
    """One line of the final table."""

    what: str
    workers: int  # afterwards
    steps: int  # that were made again
    seconds: float  # from the last step before the event to the first new one


def run_steps(processes: Processes) -> list[str]:
    """Run the whole demo. Return its last lines."""
    output = processes.output
    processes.start_daemon()
    processes.start_node("node-a")
    processes.start_node("node-b")
    processes.wait_until("the first steps", lambda: len(processes.steps()) > SAVE_STEPS)
    processes.wait_for_zygotes()
    output.demo("the same training runs beside it without faults, for comparison")
    processes.start_without_faults()  # from here on the job mostly waits, so two cores are enough for both
    costs = [
        meet(processes, "a worker crashes", crash, workers=2),
        meet(processes, "a worker hangs", hang, workers=2),
        meet(processes, "a node dies", lose_node, workers=1),
        meet(processes, "a node joins", lambda it: it.start_node("node-c"), workers=2),
    ]
    output.demo("no further events; the script now reads its samples at full speed")
    (processes.folder / "hurry").touch()
    for name in ("node-a", "node-c", "no-faults"):
        processes.wait_for_end(name, START_BOUND_S)
    processes.running["daemon"].terminate()
    processes.wait_for_end("daemon", NOTICE_BOUND_S)
    return [*table(costs), compare(processes.folder), f"finished after {time.monotonic() - output.began:.0f} s"]


def crash(processes: Processes) -> None:
    """Kill rank 0. A node whose workers fail twice in a row sits out, and rank 1 hangs next."""
    first = processes.output.find(r"round \d+: 2 nodes, rank 0 ", 0.0)
    assert first is not None
    (victim,) = processes.workers(first.source)
    processes.output.demo(f"$ kill -9 {victim.pid}   # the worker of {first.source}")
    victim.kill()


def hang(processes: Processes) -> None:
    began_at = processes.output.demo("$ touch stuck   # rank 1 now blocks in read_sample()")
    (processes.folder / "stuck").touch()
    processes.wait_until("the hang is named", lambda: processes.output.find(r"rank 1 on \S+ hangs", began_at))


def lose_node(processes: Processes) -> None:
    processes.output.demo(f"$ kill -9 {processes.running['node-b'].pid}   # the launcher of node-b: the whole node")
    processes.kill_node("node-b")


def meet(processes: Processes, what: str, cause: Callable[[Processes], None], *, workers: int) -> Cost:
    """Cause an event, and wait until this number of workers has made a new step in a new round."""
    processes.wait_for_unsaved_steps()
    processes.output.demo(f"--- {what}")
    known = len(processes.steps())
    pid = processes.steps()[known - 1].pid
    cause(processes)

    def split() -> tuple[Step, list[Step]]:
        """Return the last step of the old round, and the steps since."""
        steps = processes.steps()[known - 1 :]
        return [it for it in steps if it.pid == pid][-1], [it for it in steps if it.pid != pid]

    processes.wait_until("a new step", lambda: any(it.number > split()[0].number for it in split()[1]))
    last, later = split()
    repeated = [it for it in later if it.number <= last.number]
    first_new = later[len(repeated)]
    if first_new.workers != workers:
        raise DemoFailed(f"{what}: the job goes on with {first_new.workers} workers in place of {workers}")
    return Cost(what, workers, len(repeated), first_new.at - last.at)


def table(costs: list[Cost]) -> list[str]:
    lines = [f"{'event':<20}{'nodes after it':>16}{'lost steps':>13}{'lost time':>12}"]
    return lines + [f"{it.what:<20}{it.workers:>16}{it.steps:>13}{it.seconds:>10.1f} s" for it in costs]


def compare(folder: Path) -> str:
    """Return a line about the weights of both runs. Raises DemoFailed if they differ."""
    ours, plain = (load_file(it / "model" / "model.safetensors") for it in (folder, folder / "no-faults"))
    gap = max(float(abs(weight - plain[name]).max()) for name, weight in ours.items())
    if not gap <= ROUNDING:
        raise DemoFailed(f"a weight differs by {gap:.0e} from that of the run without faults")
    how = f"no weight differs by more than {gap:.0e}" if gap else "all weights are equal"
    return f"the same training as without faults: {how}"


def shorten_paths(argument: str) -> str:
    """Return paths as users would type them."""
    return argument.replace(f"{TRAINING.parent.parent}/", "")


def command(name: str) -> str:
    """Return the path of a program in this Python's environment. Raises DemoFailed."""
    path = Path(sys.executable).with_name(name)
    if not path.exists():
        raise DemoFailed(f"{path} is not installed: run `make demo`, or `pip install -e '.[torch,demo]'`")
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
            ignore_signals()
            processes.clear()


def ignore_signals() -> None:
    """Let no Ctrl-C interrupt the clean-up, which would leave processes behind."""
    for each in SIGNALS:
        signal.signal(each, lambda *_: None)  # with SIG_IGN, Python reports a signal that is pending


def interrupt(*_: object) -> None:
    """Raise KeyboardInterrupt, for the first signal only."""
    ignore_signals()
    raise KeyboardInterrupt


def main() -> int:
    """Return 0 if all steps succeeded, 1 if one failed, and 130 if interrupted."""
    for each in SIGNALS:
        signal.signal(each, interrupt)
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
