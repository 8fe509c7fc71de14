"""Hosts with their own network, name, processes and disks, and one journal of their consoles. Needs a sandbox."""

import asyncio
import contextlib
import os
import shutil
import time

import psutil

from tests.bench.month.record import Line
from tests.chaos import net

HOSTS = 24  # each fault may cost one
LOG_DISK_BYTES = 16 << 20
POLL_S = 0.1
_UNSHARE = ("unshare", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc")
# `timeout` only serves as the host's first process. The other hosts' disks are hidden.
_BOOT = """
hostname "$0" && mount --rbind "disks/$0" disk && mount -t tmpfs none disks && mount --bind disk/shm /dev/shm || exit
cd disk/work
exec timeout --foreground 0 "$@"
"""


async def until(look):
    """Return the first true result of `look`."""
    while not (found := look()):  # noqa: ASYNC110  # most conditions are states of other processes
        await asyncio.sleep(POLL_S)
    return found


class Journal:
    """Adds the lines of all hosts to a record and to a file, and follows the steps in them."""

    def __init__(self, record, file):
        self.record = record
        self._file = file
        self._began_at = time.monotonic()
        self.reached = 0  # the highest step so far
        self.steps_made = 0  # also the repeated ones
        self._last_step = 0

    def now(self):
        return time.monotonic() - self._began_at

    def add(self, host, text):
        line = Line(round(self.now(), 3), host, text)
        self.record.lines.append(line)
        print(f"{line.at:8.2f} {host:7} {text}", file=self._file, flush=True)
        if line.step not in (0, self._last_step):
            self._last_step = line.step
            self.steps_made += 1
            self.reached = max(self.reached, line.step)

    async def new_steps(self, count):
        goal = self.reached + count
        await until(lambda: self.reached >= goal)


class Host:
    """A machine that runs one program at a time. It sees its own disk as `disk` in the folder of the run."""

    def __init__(self, link, folder, journal):
        self.name = link.name
        self.link = link
        self.disk = folder / "disks" / self.name
        self._folder = folder
        self._journal = journal
        self._process = None
        self._reading = None
        for name in ("work", "home", "tmp", "shm", "logs"):
            (self.disk / name).mkdir(parents=True)
        net.run("mount", "-t", "tmpfs", "-o", f"size={LOG_DISK_BYTES}", "logs", str(self.disk / "logs"))
        net.run("mount", "-t", "tmpfs", "shm", str(self.disk / "shm"))

    async def start(self, command, variables):
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PET_", "XDG_"))}
        own = {"HOME": f"{self._folder}/disk/home", "TMPDIR": f"{self._folder}/disk/tmp", "COLUMNS": "1000"}
        self._process = await asyncio.create_subprocess_exec(
            *self.link.inside(*_UNSHARE, "sh", "-c", _BOOT, self.name, *command),
            cwd=self._folder,
            env=inherited | own | variables,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
            limit=1 << 24,
        )
        self._reading = asyncio.create_task(self._read(self._process.stdout))

    async def _read(self, console):
        async for line in console:
            self._journal.add(self.name, line.decode(errors="replace").rstrip())

    @property
    def exit_code(self):
        return self._process and self._process.returncode

    def processes(self):
        """Return the program, and then all that it has started."""
        if self._process is None or self.exit_code is not None:
            return []
        with contextlib.suppress(psutil.NoSuchProcess):
            return psutil.Process(self._process.pid).children(recursive=True)[1:]
        return []

    def worker(self):
        """Return the rank and the process of the worker, or None."""
        for process in self.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                if rank := process.environ().get("RANK"):
                    return int(rank), process
        return None

    async def stop(self):
        """Kill all processes at once."""
        if self._process is None:
            return
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self._process.wait()
        await self._reading

    async def destroy(self):
        await self.stop()
        self.link.pull()
        shutil.rmtree(self.disk, ignore_errors=True)


def rent_hosts(folder, journal):
    """Yield the host `head`, and then a new host whenever one is needed. All can look each other's names up."""
    names = ["head", *(f"node-{number:02}" for number in range(1, HOSTS + 1))]
    links = net.build({name: number for number, name in enumerate(names, 2)}, has_small_frames=False)
    rows = ["127.0.0.1 localhost", *(f"{link.address} {name}" for name, link in links.items())]
    (folder / "hosts").write_text("\n".join(rows) + "\n")
    net.run("mount", "--bind", str(folder / "hosts"), "/etc/hosts")
    for link in links.values():
        yield Host(link, folder, journal)
