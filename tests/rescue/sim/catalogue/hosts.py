"""Hosts in one process. Each has one worker, a launcher and a mover, which call each other directly."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from types import SimpleNamespace

from msgspec import msgpack

from rdzv.api import worker
from rdzv.net import run_blocking
from rdzv.rescue.node import active, delivery, leftovers, mover_process
from rdzv.rescue.storage import mover_calls, posting
from rdzv.rescue.storage.core.retention import Medium
from rdzv.rescue.storage.errands import Errand
from rdzv.rescue.storage.mover import clerk, door, fetching, sender, server, wire
from rdzv.rescue.storage.mover.service import Service
from rdzv.rescue.storage.places import bucket, media, place, slots
from rdzv.rescue.worker import launcher_link, messages
from rdzv.rescue.worker.files import attachments, patience, room
from rdzv.rescue.worker.stores.slots import finding, sends, step_times, writes
from rdzv.state import exchange, meanwhile
from rendezvousd.common import memory, threads
from rendezvousd.common.memory_file import memory_file
from rendezvousd.common.partners import Partners, Peer
from tests.rescue.sim.catalogue.storage import Storage

FILE_CLOCK_TICK_S = 0.02


class Machines(ExitStack):
    """Connects the product's modules to the present host."""

    def __init__(self, top, patch, faults):
        super().__init__()
        self.storage = Storage(top, patch, faults)
        self.hosts = {}
        self.living = []  # for each further pause of a new job, the hosts of another one that still run
        self.present = None
        self.lines = []
        self.alerts = []
        self.loop = asyncio.new_event_loop()
        self.callback(self.loop.close)
        patch.chdir(top)
        patch.setattr(os, "environ", {})
        self._patch_threads(patch)
        self._patch_links(patch)
        for module in (patience, place, finding, writes, sends, step_times, delivery, server):
            patch.setattr(module, "time", self.storage.clock)
        patch.setattr(active.ActiveRescues, "_pause", self._let_others_run)
        shared = str(self.storage.shared)
        patch.setattr(media, "medium_of", lambda path: Medium.NETWORK if path.startswith(shared) else Medium.DISK)
        patch.setattr(memory, "free_bytes", lambda: None)
        patch.setattr(leftovers, "is_on_a_mount_point", bool)
        patch.setattr(meanwhile, "time", self.storage.clock)
        patch.setattr(attachments, "by_training", None)
        patch.setattr(room, "_files", room._Files())

    async def _let_others_run(self, seconds):
        self.storage.now += seconds
        waiting = self.present
        for host in self.living.pop() if self.living else ():
            await asyncio.sleep(FILE_CLOCK_TICK_S)
            host.enter()
            await host.launcher._show_life()
        waiting.enter()

    @contextmanager
    def beside_step(self):
        was_in_step = self.storage.is_in_step
        self.storage.is_in_step = False
        try:
            yield
        finally:
            self.storage.is_in_step = was_in_step

    def _patch_threads(self, patch):
        """Background threads run to their end when they are started."""

        def thread(target, args=(), **_):
            return SimpleNamespace(start=self.beside_step()(lambda: target(*args)), is_alive=bool, join=bool)

        for module in (writes, sends, threads, run_blocking):
            patch.setattr(module, "threading", SimpleNamespace(**vars(threading) | {"Thread": thread}))
        patch.setattr(clerk.Clerk, "_begin", self.beside_step()(clerk.Clerk._work))
        patch.setattr(bucket, "ThreadPoolExecutor", contextmanager(lambda _: (yield SimpleNamespace(map=map))))
        patch.setattr(sender.Sender, "_follow_steps", bool)
        patch.setattr(room, "_watch", bool)
        self.look_at_room = room._look
        patch.setattr(room, "_look", bool)  # an earlier test's thread may still call it

    def _patch_links(self, patch):
        def call(_, request, fds=(), **__):
            progress = SimpleNamespace(fds=fds, note_progress=bool)
            envelope = msgpack.decode(msgpack.encode(mover_calls.Envelope(request, 0)), type=mover_calls.Envelope)
            return mover_calls.result_of(request, door._reply(envelope, progress, self.present.mover.execute))

        def post(_, data):
            self.present.mover.node.take_errands(msgpack.decode(data, type=list[Errand]))

        def start(process, _, __, settings):
            self.present.mover = Service(settings)
            process._outside, process._inside = socket.socketpair()
            process._has_started.set()

        def connect(node, peer):
            if peer.node_name not in self.hosts:
                raise ConnectionRefusedError("its host has gone")
            self.storage.call("partner", "connect", bool)
            ours, theirs = (wire.Connection(self.enter_context(end), node.key) for end in socket.socketpair())
            threading.Thread(target=self.hosts[peer.node_name].mover.server.serve, args=(theirs,), daemon=True).start()
            self.callback(ours.close)
            return ours

        patch.setattr(mover_calls.Door, "call", call)
        patch.setattr(mover_calls.Door, "post", post)
        patch.setattr(mover_process.MoverProcess, "start", start)
        patch.setattr(mover_process.MoverProcess, "is_listening", True)
        patch.setattr(fetching, "connect", connect)
        patch.setattr(sender, "_link_speed", lambda _: None)
        patch.setattr(posting, "door", lambda **_: mover_calls.Door(-1))
        patch.setattr(slots, "of_this_worker", lambda: self.present.launcher._slots._all())
        patch.setattr(exchange, "rank", lambda: int(os.environ["RANK"]))
        patch.setattr(exchange, "size", lambda: int(os.environ["WORLD_SIZE"]))
        patch.setattr(launcher_link, "send", lambda message: self.present.receive(message))
        patch.setattr(launcher_link, "log_on_rank_0", self.lines.append)
        patch.setattr(launcher_link, "say_once", self.lines.append)


class Host:
    def __init__(self, machines, name, disk, options):
        self.name = name
        self.peer = Peer(node_name=name, address=name, port=1)
        self.stated = messages.Snapshots()
        self.lines = []  # of its launcher
        self.mover = None
        self._machines = machines
        self._disk = disk
        self._environ = {}
        self._new_worker()
        self.enter()
        self.options = replace(options(), rescue_bandwidth=1e15)
        self.launcher = active.ActiveRescues(self.options, name, id, self._say, self._say)
        machines.hosts[name] = self
        machines.callback(self._close)
        tasks = SimpleNamespace(create_task=lambda coroutine: coroutine.close())
        self.recalled = self.run(self.launcher.start(tasks, None, None))
        with open(memory_file("records"), "rb") as records:
            self.mover.node.attach(0, [records.fileno(), *self.launcher._slots.connect(0, {}, after=0)])

    def enter(self):
        self._machines.present = self
        self._machines.storage.enter(self.name, self._disk)
        os.environ.clear()
        os.environ.update(self._environ)
        attachments.by_training = self._attachments
        room._files = self._room

    def run(self, coroutine):
        self.enter()
        return self._machines.loop.run_until_complete(coroutine)

    def seat(self, job, number, hosts):
        """Do what the agent does at the beginning of a round."""
        rank = hosts.index(self)
        partner = hosts[rank - 1].peer if len(hosts) > 1 else None
        partners = Partners(key=bytes([number]) * 32, own=self.peer, partner=partner)
        round_uid = f"{job.uid}-{number}"
        seat = {"first_rank": rank, "workers": 1, "world_size": len(hosts), "partners": partners}
        self.launcher._group_rank = rank
        self.launcher._trainings.follow(job.uid, job.trainings)
        self.launcher._slots.connect(0, {}, after=0)
        self.launcher._moving.departure.withdraw()
        self.launcher._moving._process.enter(
            mover_calls.Enter(round=number, round_uid=round_uid, job_uid=job.uid, **seat)
        )
        self._inform_mover()
        self._new_worker()
        sizes = dict.fromkeys(("WORLD_SIZE", "GROUP_WORLD_SIZE"), str(len(hosts)))
        self._environ = {worker.JOB_UID: job.uid, worker.ROUND_UID: round_uid, "RANK": str(rank), **sizes}
        self._environ[worker.RESCUE_JOB] = self.launcher.describe()

    def follow(self, job):
        """The same when the job has a new training."""
        self.launcher._trainings.follow(job.uid, job.trainings)
        self.launcher._recorded = job.trainings
        self.run(self.launcher.record())
        self.launcher._trainings.renew_claims()

    def receive(self, message):
        self.launcher._usage.note(message)
        self.launcher._note(0, message)
        self._inform_mover()
        if isinstance(message, messages.Snapshots):
            self.stated = message
        elif isinstance(message, messages.Alert):
            self._machines.alerts.append(message.line)

    def _inform_mover(self):
        self.mover._enter(self.launcher._moving._process.seat, None)

    def _new_worker(self):
        self._attachments = defaultdict(attachments.Attachments)
        self._room = room._Files()

    def _say(self, line):
        self.lines.append(line)
        self._machines.lines.append(f"[{self.name}] {line}")

    def _close(self):
        self.launcher.close()
        for fd in (*self.mover.node._step_files.values(), *(slot.fd for slot in self.mover.node._slots)):
            os.close(fd)
