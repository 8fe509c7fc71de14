"""A job on hosts with two links: one for the launchers and the daemon, and one for the workers. Needs a sandbox."""

import contextlib
from pathlib import Path

import psutil

from tests.bench.harness import BenchFailed, command_path
from tests.bench.month.calm.record import TORCHRUN
from tests.bench.month.cluster import Host, Journal, rent_hosts, until
from tests.chaos import net
from tests.support.paths import ROOT

NODES = 4
MANAGEMENT = net.BRIDGE
FAST = "fast"  # the name of the workers' switch, and of each host's interface to it
FAST_NET = "10.78.0"
SCRIPT = ROOT / "tests/bench/workloads/calm_loop.py"


class Job:
    """Under rdzvrun it has a spare. Without one no other round could form, and waiting would be the only choice."""

    def __init__(self, folder: Path, journal: Journal) -> None:
        self.folder = folder
        self.journal = journal
        self._record = journal.record
        hosts = rent_hosts(folder, journal)
        self.head = next(hosts)
        self.hosts = [next(hosts) for _ in range(NODES if self._record.endpoint == TORCHRUN else NODES + 1)]
        self._first = self.hosts[0]
        net.run("ip", "link", "add", FAST, "up", "type", "bridge")
        for host in (self.head, *self.hosts):
            _add_fast_link(host)

    async def start(self) -> None:
        """Return when all launchers have been started, and the job trains."""
        if self._record.endpoint == "head":
            await self.head.start([command_path("rendezvousd"), "--insecure"], {})
            await until(lambda: self._record.lines)
        for host in self.hosts[:NODES]:
            await self.launch(host)
        await self.journal.new_steps(1)
        for spare in self.hosts[NODES:]:
            await self.launch(spare)

    async def launch(self, host: Host) -> None:
        at_node = ["--rdzv-backend=c10d", f"--rdzv-endpoint={self._first.name}:29400"]
        in_folder = [f"--rdzv-endpoint=file://{self.folder}/shared/rendezvous", "--rdzv-conf=trust_folder=1"]
        endpoints = {TORCHRUN: at_node, "node": at_node, "head": ["--rdzv-endpoint=head"], "folder": in_folder}
        command = [command_path("torchrun" if self._record.endpoint == TORCHRUN else "rdzvrun")]
        command += [*endpoints[self._record.endpoint], f"--nnodes={NODES}", "--max-restarts=3", "--rdzv-id=calm"]
        command += ["--rescue", str(SCRIPT), "rescued"] if self._record.rescues else [str(SCRIPT)]
        variables = {"GLOO_SOCKET_IFNAME": FAST, "OMP_NUM_THREADS": "1", "CALM_FOLDER": str(self.folder)}
        await host.start(command, variables)

    async def end(self) -> None:
        """Return when all launchers have ended with success. Raises BenchFailed if one fails."""
        codes = await until(self._exit_codes)
        if any(codes.values()):
            raise BenchFailed(f"launchers have ended with {codes}")

    def _exit_codes(self) -> dict[str, int]:
        codes = {host.name: host.exit_code for host in self.hosts if host.exit_code is not None}
        return codes if any(codes.values()) or len(codes) == len(self.hosts) else {}

    def members(self) -> list[Host]:
        """Return the hosts by rank, or nothing unless all ranks run."""
        by_rank = {worker[0]: host for host in self.hosts if (worker := host.worker())}
        return [by_rank[rank] for rank in sorted(by_rank)] if len(by_rank) == NODES else []

    def leader(self) -> Host | None:
        """Return the host of torchrun's store, or of the daemon that leads. None: no node runs a daemon."""
        if self._record.endpoint == TORCHRUN:
            return self._first
        if self._record.endpoint == "head":
            return self.head
        return max(filter(_daemon_descriptors, self.hosts), key=_daemon_descriptors, default=None)


def _daemon_descriptors(host: Host) -> int:
    """Return how many files this host's daemon has open. A successor's daemon lacks the connections of the nodes."""
    for process in host.processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            if "--hosted-by" in " ".join(process.cmdline()):
                return process.num_fds()
    return 0


def _add_fast_link(host: Host) -> None:
    net.run("ip", "link", "add", _port(host, FAST), "up", "type", "veth", "peer", "name", FAST, "netns", host.name)
    net.run("ip", "-n", host.name, "addr", "add", f"{FAST_NET}.{host.link.number}/24", "dev", FAST)
    net.run("ip", "-n", host.name, "link", "set", FAST, "up")
    connect(host, FAST)


def _port(host: Host, switch: str) -> str:
    return host.name if switch == MANAGEMENT else f"{switch}-{host.name}"


def connect(host: Host, switch: str) -> None:
    net.run("ip", "link", "set", _port(host, switch), "master", switch)


def disconnect(host: Host, switch: str) -> None:
    """Let the switch drop this host's packets. The host keeps its carrier, and gets no error."""
    net.run("ip", "link", "set", _port(host, switch), "nomaster")
