"""Run a case under one launcher, and observe it. Both launchers are forks of a process that has made their imports."""

import contextlib
import importlib
import os
import pty
import signal
import sys
import threading
import time
import tty
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from rdzv.bare import proc_title, proc_tree
from tests.node.differential.cases import PORT, Case, Launch
from tests.support.e2e import forked_launcher
from tests.support.e2e.processes_harness import marked
from tests.support.forked import Server
from tests.support.paths import ROOT
from tests.support.ports import free_port

LIMIT_S = 150.0  # for the most loaded machine. A launcher that takes longer counts as one that hangs
STALL_S = 7.0  # of a reader, after the first byte
STAND_IN = ROOT / "tests/support/e2e/no_torch"
SERVERS = {
    "torchrun": Server(
        [__name__, "torch.distributed.run", "torch.distributed.elastic.rendezvous.c10d_rendezvous_backend"]
    ),
    "rdzvrun": Server([__name__, *forked_launcher.MODULES], GRPC_VERBOSITY="ERROR", GRPC_DNS_RESOLVER="native"),
}


@dataclass(frozen=True)
class Observation:
    success: tuple[str, ...]  # of each launcher
    files: dict[str, bytes]  # when the background has ended too
    stdout: bytes  # of all launchers
    runs: Counter[str]  # of each habit in each rank
    left: tuple[str, ...]  # the processes that have outlived the launchers


def _main(launcher: str, words: list[str], folder: Path, stdout: str) -> None:
    os.setsid()
    os.chdir(folder)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if stdout:
        os.dup2(fd := os.open(stdout, os.O_WRONLY | os.O_APPEND | os.O_NOCTTY), 1)
        os.close(fd)
    sys.argv[:] = [launcher, *words]
    if launcher == "torchrun":
        sys.modules["torch.distributed.run"].main()
        return
    # The server has noted this for the workers if it runs in the background of a shell.
    spawner = importlib.import_module("rdzv.node.processes.spawner_process")
    spawner._IGNORED_AT_START = [it for it in spawner._IGNORED_AT_START if it != signal.SIGINT]
    sys.path[:0] = os.environ["PYTHONPATH"].split(os.pathsep)
    proc_title.show([os.fsencode(word) for word in (sys.executable, *sys.argv)], dict(os.environb))
    sys.exit(forked_launcher.run.main())


class Stdout:
    """The stdout of one launcher, and its reader."""

    def __init__(self, kind: str, path: Path, stderr: Path) -> None:
        self._file = stderr if kind == "merged" else path
        self.path = "" if kind == "merged" else str(path)
        self._reader = None
        path.touch()
        if kind in ("file", "merged"):
            return
        if kind.endswith("terminal"):
            ours, self._theirs = pty.openpty()
            tty.setraw(self._theirs)
        else:
            ours, self._theirs = os.pipe()
        self.path = f"/proc/{os.getpid()}/fd/{self._theirs}"
        self._reader = threading.Thread(target=self._read, args=(ours, kind.startswith("stalled")), daemon=True)
        self._reader.start()

    def _read(self, fd: int, stalls: bool) -> None:
        with self._file.open("wb") as file, contextlib.suppress(OSError):  # a terminal ends with an error
            while data := os.read(fd, 1 << 16):
                file.write(data)
                time.sleep(STALL_S if stalls and file.tell() == len(data) else 0)
        os.close(fd)

    def end(self) -> bytes:
        if self._reader is not None:
            os.close(self._theirs)
            self._reader.join(LIMIT_S)
        return self._file.read_bytes()


def observe(case: Case, launcher: str, top: Path) -> Observation:
    """Run the case in the new folder `top`, which keeps each launcher's stderr."""
    work, notes, mark = top / "work", top / "notes", os.urandom(8).hex()
    notes.mkdir(parents=True)
    for name, text in case.files.items():
        (work / name).parent.mkdir(exist_ok=True)
        (work / name).write_text(text)
    numbers = range(len(case.launches))
    outputs = [Stdout(case.stdout, top / f"stdout-{it}", top / f"stderr-{it}") for it in numbers]
    try:
        success = _run(case, launcher, top, mark, outputs)
        named = [line.split() for line in _lines(notes / "left")]
        left = [name for name, pid in named if not proc_tree.is_dead(int(pid))]
        (notes / "over").touch()
        give_up_at = time.monotonic() + (0 if "hangs" in success else LIMIT_S)
        while marked(mark) and time.monotonic() < give_up_at:
            time.sleep(0.05)
        left += ["another"] if marked(mark) else []
    finally:
        for pid in marked(mark):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    stdout = b"".join(output.end() for output in outputs)
    return Observation(success, _files(top), stdout, Counter(_lines(notes / "ran")), tuple(sorted(left)))


def _run(case: Case, launcher: str, top: Path, mark: str, outputs: list[Stdout]) -> tuple[str, ...]:
    port, notes, began_at = str(free_port()), top / "notes", time.monotonic()
    started, has_lost = {}, not case.lost_by
    while time.monotonic() < began_at + LIMIT_S:
        for number, launch in enumerate(case.launches):
            is_due = time.monotonic() >= began_at + launch.late_s and (notes / launch.after).exists()
            if number not in started and is_due:
                words = [word.replace(PORT, port) for word in launch.words]
                arguments = (launcher, words, top / "work", outputs[number].path)
                environ, log = _environment(launch, top, mark), top / f"stderr-{number}"
                started[number] = SERVERS[launcher].fork(_main, *arguments, environ=environ, log=log)
                began_at = began_at if number else time.monotonic()  # the first fork waits for the imports
            if number in started and started[number].poll() is not None:
                (notes / f"ended-{number}").touch()
        pids = [int(pid) for path in notes.glob("lose-*") for pid in _lines(path)]
        if not has_lost and len(pids) == case.workers:
            has_lost = True
            time.sleep(0.5)  # a launcher that is killed loses the lines that it has not passed on yet
            started[1].send_signal(case.lost_by)
            for pid in pids if case.lost_by == signal.SIGKILL else ():  # the whole host dies
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        if len(started) == len(case.launches) and all(it.poll() is not None for it in started.values()):
            break
        time.sleep(0.03)
    codes = [started[it].poll() if it in started else None for it in range(len(case.launches))]
    for process in started.values():
        process.kill()
    return tuple("hangs" if code is None else "fails" if code else "succeeds" for code in codes)


def _environment(launch: Launch, top: Path, mark: str) -> dict[str, str]:
    inherited = {name: os.environ[name] for name in ("PATH", "LANG", "HOME") if name in os.environ}
    return {
        **inherited,
        **dict.fromkeys(("TMPDIR", "XDG_STATE_HOME", "XDG_RUNTIME_DIR"), str(top)),
        "PYTHONPATH": os.pathsep.join(filter(None, (str(STAND_IN), os.environ.get("PYTHONPATH")))),
        "PYTHON": sys.executable,
        "NOTES": str(top / "notes"),
        "RDZV_TEST_MARK": mark,
        "IMPORTS_STAND_IN": "1",
        **launch.variables,
    }


def _lines(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []


def _files(top: Path) -> dict[str, bytes]:
    """The folders of log files have random names, so the lines of all of them are one sorted file."""
    paths = (it for it in (top / "work").rglob("*") if "__pycache__" not in it.parts)
    files = {str(it.relative_to(top)): it.read_bytes() if it.is_file() else b"" for it in paths}
    logged = [line for path in top.glob("logs/**/stdout.log") for line in path.read_bytes().splitlines()]
    return {**files, "stdout.log": b"\n".join(sorted(logged))}
