"""A job of two nodes under each launcher, and what its platform does when a host is lost."""

import asyncio

from tests.bench.harness import BenchFailed, command_path
from tests.bench.month import programs
from tests.bench.month.cluster import rent_hosts, until

NODES = 2
BROKEN_GPU = "broken-gpu"  # a file on a host's disk
SCHEDULER_SILENCE_S = 30.0  # Slurm's default is 300


class Job:
    """The part that both launchers have in common."""

    shares_output: bool

    def __init__(self, folder, journal):
        record = journal.record
        self.folder = folder
        self.journal = journal
        self.hosts = []  # that should run a launcher
        self._new_hosts = rent_hosts(folder, journal)
        self.head = next(self._new_hosts)
        self._variables = programs.variables(folder, record.schedule.gpu_s)
        self._arguments = [
            f"--nnodes={NODES}",
            "--nproc-per-node=1",
            f"--max-restarts={100 if record.schedule.incidents else 0}",
            "--rdzv-id=month",
            f"--log-dir={folder}/disk/logs",
            "--tee=3",
            *programs.command(record.program, record.schedule.steps, folder, shares_output=self.shares_output),
        ]

    def seats(self):
        """Return the host and the worker of each rank, or nothing unless all ranks run."""
        seats = {worker[0]: (host, worker[1]) for host in self.hosts if (worker := host.worker())}
        return seats if len(seats) == NODES else {}

    def give_up(self, host):
        """Stop expecting the launcher of this host to run. `replace` must follow."""
        self.hosts.remove(host)

    def _has_ended(self):
        return all(host.exit_code == 0 for host in self.hosts) or any(host.exit_code for host in self.hosts)


class Ours(Job):
    """rdzvrun at a head host, with a spare. The platform only brings a new host for each lost one."""

    shares_output = False

    async def run(self):
        """Return when all launchers have ended with success. Raises BenchFailed if one fails."""
        await self.restart_daemon()
        await until(self._token_file.exists)
        for _ in range(NODES + 1):
            await self._add_host()
        await until(self._has_ended)
        if failed := [f"{host.name} with {host.exit_code}" for host in self.hosts if host.exit_code]:
            raise BenchFailed(f"launchers have ended: {', '.join(failed)}")

    @property
    def _token_file(self):
        return self.head.disk / "home/.local/state/rendezvousd/tokens"

    async def restart_daemon(self):
        await self.head.stop()
        await self.head.start([command_path("rendezvousd"), "--secure"], {})

    async def _add_host(self):
        host = next(self._new_hosts)
        (host.disk / "tokens").touch(0o600)
        (host.disk / "tokens").write_bytes(self._token_file.read_bytes())
        disk = self.folder / "disk"
        health = f"--health-command=! cat {disk / BROKEN_GPU} 2>/dev/null"  # in place of the checks of real GPUs
        command = [command_path("rdzvrun"), "--rescue", "--rdzv-endpoint=head", health, *self._arguments]
        if (interval_s := self.journal.record.interval_s) is not None:
            command.insert(2, f"--rescue-interval={interval_s}")
        await host.start(command, self._variables | {"RENDEZVOUSD_TOKEN_FILE": str(disk / "tokens")})
        self.hosts.append(host)

    async def replace(self, host, *, is_silent=False):
        """Bring a new host when the job trains without this one, so that the platform never helps a recovery."""
        await self.journal.new_steps(4)
        if host.worker():
            raise BenchFailed(f"{host.name} has kept its seat")
        await host.destroy()
        await self._add_host()


class Torchrun(Job):
    """torchrun with c10d. A scheduler submits it again without any queue, and knows at once which host is bad."""

    shares_output = True

    def __init__(self, folder, journal):
        super().__init__(folder, journal)
        self._must_submit = False

    async def run(self):
        """Return when a submission has succeeded."""
        self.hosts = [next(self._new_hosts) for _ in range(NODES)]
        while True:
            await self._submit()
            await until(lambda: len(self.hosts) == NODES and (self._must_submit or self._has_ended()))
            if all(host.exit_code == 0 for host in self.hosts):
                return
            if not self.journal.reached:
                raise BenchFailed("the job has failed before its first step")

    async def _submit(self):
        self._must_submit = False
        self.journal.add("month", "the scheduler submits the job")
        await asyncio.gather(*(host.stop() for host in self.hosts))
        rendezvous = ["--rdzv-backend=c10d", f"--rdzv-endpoint={self.hosts[0].name}:29400"]
        variables = self._variables | {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
        for host in self.hosts:
            await host.start([command_path("torchrun"), *rendezvous, *self._arguments], variables)

    async def restart_daemon(self):
        """Do nothing, because this job has no daemon."""

    async def replace(self, host, *, is_silent=False):
        if is_silent:
            await asyncio.sleep(SCHEDULER_SILENCE_S)
        await host.destroy()
        self.hosts.append(next(self._new_hosts))
        self._must_submit = True


SIDES = {"ours": Ours, "torchrun": Torchrun}
