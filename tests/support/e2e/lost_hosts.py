"""Nodes with their own addresses and disks, whose hosts can die. They run workers/endless_loop.py."""

import re
import subprocess
from contextlib import contextmanager, suppress
from itertools import pairwise
from typing import NamedTuple

import psutil

from tests.support.e2e.harness import RDZVRUN, WORKERS
from tests.support.e2e.named_hosts import named_hosts
from tests.support.e2e.sharded_jobs import WARM

SCRIPT = WORKERS / "endless_loop.py"
TOKEN = {"RENDEZVOUSD_TOKEN": "0123456789abcdef"}
_MOUNT = 'mount --bind "$0" "$1" && cd "$1/work" && shift && exec "$@"'


class Note(NamedTuple):
    node: str
    rank: int
    size: int
    steps: int
    digest: str


class Cluster:
    def __init__(self, jobs, hosts=()):
        self.jobs = jobs
        self.hosts = {host.name.removeprefix("host-"): host for host in hosts}
        self.nodes = {}  # the living ones
        self._disks = 0

    def with_new_disk(self, host):
        """Return a command that runs its arguments on this host, in an empty disk with train.py."""
        self._disks += 1
        work = self.jobs.directory / f"disk-{self._disks}/work"
        work.mkdir(parents=True)
        (work / "train.py").symlink_to(SCRIPT)
        (mount := self.jobs.directory / "disk").mkdir(exist_ok=True)
        return *host.inside, "sh", "-c", _MOUNT, str(work.parent), str(mount)

    def start(self, names, *options, nnodes="2", words=(), env=None, **more):
        for name in names:
            self.nodes[name] = self.jobs.launch(
                name,
                nnodes,
                endpoint="head:29400",
                restarts=20,
                options=(*WARM, "--rescue", "--log-level=debug", "--host-daemon=never", *options),
                worker=("train.py", *words),
                env={"OMP_NUM_THREADS": "1", **TOKEN, **(env or {})},
                before=self.with_new_disk(self.hosts[name]),
                **more,
            )

    def run(self, name, command):
        subprocess.run([*self.hosts[name].inside, "sh", "-c", command], check=True)

    def limit(self, name, rate):
        self.run(name, f"tc qdisc add dev eth0 root tbf rate {rate} burst 256kb latency 50ms")

    def processes(self, name):
        launcher = psutil.Process(self.nodes[name].process.pid)
        return [launcher, *launcher.children(recursive=True)]

    def mover(self, name):
        for process in self.processes(name):
            with suppress(psutil.Error):
                if "mover.main" in " ".join(process.cmdline()):
                    return process
        return None

    def mover_port(self, name):
        return int(self.nodes[name].printed(r"mover_port=(\d+)")[1])

    def kill_worker(self, name):
        worker = next(process for process in self.processes(name) if "RANK" in process.environ())
        worker.kill()
        self.jobs.until(lambda: not worker.is_running(), "the worker has ended")

    def is_held(self, name):
        """Return whether a worker of this node waits at its start for the removal of the file "hold"."""
        return any((self.jobs.directory / f"held-{process.pid}").exists() for process in self.processes(name))

    def kill(self, *names):
        for process in [process for name in names for process in self.processes(name)]:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        for name in names:
            self.nodes.pop(name).ends()

    def text(self):
        return "".join(launcher.text() for launcher in self.jobs.launchers)

    def rounds(self):
        """Return the notes of each round that has trained."""
        path = self.jobs.directory / "digests"
        found = {}
        for line in path.read_text().split("\n")[:-1] if path.exists() else ():
            round_uid, node, rank, size, steps, digest = line.split()
            found.setdefault(round_uid, []).append(Note(node, int(rank), int(size), int(steps), digest))
        return list(found.values())

    def node_of(self, rank):
        return next(note.node for note in self.rounds()[-1] if note.rank == rank)

    def trains(self, number, steps=3):
        """Wait until this many rounds have trained, and the last one has made some steps. Return its first step."""

        def has_trained():
            found = self.rounds()
            return len(found) >= number and found[-1][-1].steps >= found[-1][0].steps + steps

        self.jobs.until(has_trained, f"round {number} trains")
        return self.rounds()[-1][0].steps

    def arrived(self, place):
        return max(map(int, re.findall(rf"step (\d+) has reached the {place}", self.text())), default=0)

    def delivers(self, place="partner"):
        """Wait until a step that no round has made yet is at this destination, and return it."""
        made = max((note.steps for notes in self.rounds() for note in notes), default=1)
        self.jobs.until(lambda: self.arrived(place) > made, f"a new step reaches the {place}")
        return self.arrived(place)

    def finish(self, *, new_settings_in=None):
        """End the job. Each round must have begun with a state of the last, and repeated its steps bit for bit.

        The steps may differ in a round of another size, and in the round with the number `new_settings_in`.
        """
        self.jobs.order("finish")
        assert [node.ends() for node in self.nodes.values()] == [0] * len(self.nodes)
        known = {}
        for number, (before, after) in enumerate(pairwise(self.rounds()), start=2):
            known |= {(note.rank, note.steps): note.digest for note in before}
            if before[0].size != after[0].size or number == new_settings_in:
                known = {key: digest for key, digest in known.items() if key[1] <= after[0].steps}
            repeated = [note for note in after if (note.rank, note.steps) in known]
            assert repeated
            assert [note.digest for note in repeated] == [known[note.rank, note.steps] for note in repeated]


@contextmanager
def cluster_of(jobs, *daemon_options):
    """Yield the hosts a to e, and a daemon on the host "head"."""
    with named_hosts(jobs.directory, ["head", *(f"host-{name}" for name in "abcde")]) as hosts:
        tokens = jobs.directory / "tokens"
        tokens.write_text(f"jobs:node,operator,reader:*:{TOKEN['RENDEZVOUSD_TOKEN']}\n")
        command = str(RDZVRUN.with_name("rendezvousd")), f"--listen={hosts[0].address}:29400", f"--token-file={tokens}"
        daemon = jobs.start("head", *hosts[0].inside, *command, *daemon_options)
        try:
            yield Cluster(jobs, hosts)
        finally:
            daemon.kill()
