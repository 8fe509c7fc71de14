"""Causes the faults of a schedule in a running job."""

import asyncio
import contextlib
import signal

import psutil

from tests.bench.month.cluster import LOG_DISK_BYTES, until
from tests.bench.month.jobs import BROKEN_GPU
from tests.bench.month.record import ROUND_IS_OVER, Blow
from tests.bench.month.schedule import Kind

NOTICE_S = 30.0  # the shortest of the large clouds
CUT_S = 15.0
OUTAGE_S = 20.0
FULL_DISK_S = 15.0
FLAKY_STEPS = 6  # between the two crashes on a flaky host
TAKE_A_SEAT = {Kind.DEAD, Kind.SILENT, Kind.FLAKY, Kind.UNFIT, Kind.PREEMPTION}


class Faults:
    def __init__(self, job):
        self._job = job
        self._journal = job.journal
        self._step = 0  # of the present incident
        self.veteran = None  # the host that is never lost
        self.is_calm = False

    async def play(self, schedule):
        await self._journal.new_steps(1)
        self.veteran, _ = self._job.seats()[schedule.veteran_rank]
        for incident in schedule.incidents:
            self._step = incident.step
            self.is_calm = True
            await until(lambda: self._journal.reached >= self._step)
            self.is_calm = False
            seats = await until(self._job.seats)
            await asyncio.gather(self._cause(incident.fault, seats), self._overlap(incident.overlapping, seats))
            await self._journal.new_steps(4)
        self.is_calm = True

    async def _overlap(self, fault, seats):
        """Cause a second fault. A kill hits a worker of the next round, before it has resumed."""
        if fault is None:
            return
        if fault.kind is Kind.KILL:
            await until(lambda: not any(worker.is_running() for _, worker in seats.values()))
            seats = await until(self._job.seats)
        await self._cause(fault, seats)

    async def _cause(self, fault, seats):
        await asyncio.sleep(fault.delay_s)
        host, worker = seats[fault.rank]
        if host is self.veteran and fault.kind in TAKE_A_SEAT:
            host, worker = seats[1 - fault.rank]
        blow = self._note(fault.kind, self._job.head if fault.kind is Kind.DAEMON else host)
        actions = {
            Kind.KILL: self._kill,
            Kind.EXCEPTION: self._raise,
            Kind.HANG: self._hang,
            Kind.DEAD: self._kill_host,
            Kind.SILENT: self._silence,
            Kind.FLAKY: self._crash_twice,
            Kind.UNFIT: self._break_gpu,
            Kind.PREEMPTION: self._preempt,
            Kind.CUT: self._cut_link,
            Kind.DAEMON: lambda *_: self._job.restart_daemon(),
            Kind.OUTAGE: self._hide_data,
            Kind.FULL_DISK: self._fill_disk,
        }
        blow.wait_s = await actions[fault.kind](host, worker) or 0.0

    def _note(self, kind, host):
        blow = Blow(self._journal.now(), self._step, kind, host.name)
        self._journal.record.blows.append(blow)
        self._journal.add("month", f"{kind.value}: {host.name}, after step {self._journal.reached}")
        return blow

    async def _kill(self, _, worker):
        with contextlib.suppress(psutil.NoSuchProcess):  # a scheduler may have ended it
            worker.kill()

    async def _raise(self, host, _):
        (host.disk / "raise").touch()

    async def _hang(self, host, _):
        """Return the seconds until a launcher names the hang, or a worker gives up."""
        order = host.disk / "hang"
        order.touch()
        await until(lambda: not order.exists())
        began_at = self._journal.now()
        lines = self._journal.record.lines
        first = len(lines)
        workers = [worker for _, worker in self._job.seats().values()]

        def is_detected():
            is_named = any(ROUND_IS_OVER.match(line.text) for line in lines[first:])
            return is_named or not all(worker.is_running() for worker in workers)

        await until(is_detected)
        return self._journal.now() - began_at

    async def _kill_host(self, host, _):
        self._job.give_up(host)
        await host.destroy()
        await self._job.replace(host)

    async def _silence(self, host, _):
        """As a loss of power, which closes no connection."""
        self._job.give_up(host)
        host.link.drop("both")
        await host.destroy()
        await self._job.replace(host, is_silent=True)

    async def _crash_twice(self, host, worker):
        worker.send_signal(signal.SIGSEGV)
        goal = self._journal.steps_made + FLAKY_STEPS
        await until(lambda: self._journal.steps_made >= goal)
        self._job.give_up(host)
        if seated := host.worker():
            self._note(Kind.FLAKY, host)
            seated[1].send_signal(signal.SIGSEGV)
        await self._job.replace(host)

    async def _break_gpu(self, host, worker):
        self._job.give_up(host)
        (host.disk / BROKEN_GPU).write_text("GPU 0 has fallen off the bus\n")
        worker.send_signal(signal.SIGABRT)
        await self._job.replace(host)

    async def _preempt(self, host, _):
        self._job.give_up(host)
        host.processes()[0].terminate()
        ends_at = self._journal.now() + NOTICE_S
        await until(lambda: host.exit_code is not None or self._journal.now() > ends_at)
        await host.destroy()
        await self._job.replace(host)

    async def _cut_link(self, host, _):
        host.link.pull()
        await asyncio.sleep(CUT_S)
        host.link.plug()

    async def _hide_data(self, *_):
        """Return the length of the outage."""
        texts = self._job.folder / "inputs/texts"
        hidden = texts.rename(texts.with_name("away"))
        await asyncio.sleep(OUTAGE_S)
        hidden.rename(texts)
        return OUTAGE_S

    async def _fill_disk(self, *_):
        """Fill it on all hosts, so that the next round meets it too."""
        ballasts = [host.disk / "logs/ballast" for host in self._job.hosts]
        for ballast in ballasts:
            with contextlib.suppress(OSError):
                ballast.write_bytes(bytes(LOG_DISK_BYTES))
        await asyncio.sleep(FULL_DISK_S)
        for ballast in ballasts:
            ballast.unlink(missing_ok=True)
