"""One job of a history: its rounds, its script, and the checks at each resume."""

from __future__ import annotations

import re
import zlib
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path

import torch

from rdzv.node.agent.orders import Exit
from rdzv.node.cli.options import parse
from rdzv.rescue.node import chain
from rdzv.rescue.storage.core.recognition import Identity
from rdzv.rescue.storage.places import slots
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.worker import launcher_link, messages, resuming
from rdzv.rescue.worker.files.attachments import Attachment
from rdzv.rescue.worker.identity.record import Record
from rdzv.rescue.worker.saved_step import SavedStep
from rdzv.rescue.worker.stores.slots import bringing
from rdzv.rescue.worker.stores.slots.filler import SlotFiller
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.tensor_keys import WEIGHT
from rendezvousd.common.trainings import remember
from tests.rescue.sim.catalogue import ranks as ranks_in_turn
from tests.rescue.sim.catalogue.hosts import Host

KEY = "weight", WEIGHT
STEP_S = 10
FIRST_STEPS = 2  # of the first of two trainings
FIRST_STEPS_WITH_GAPS = 9

# What ends a round:
KILL = "a worker is killed"
DEATH = "the last host dies"
FIRST_DEATH = "the host of rank 0 dies"
LEAVE = "the last host leaves"
NOTICE = "all hosts get notice"
CRASH = "all hosts crash"
SUCCESS = "the job succeeds"
GOES_ON = "nothing, while the next job runs"
LINGERS = "a stop, after the next job has begun"


@dataclass(frozen=True)
class Round:
    steps: int
    end: str
    away: tuple[int, str, float] | None = None  # a rank, the place that it cannot reach at first, and for how long
    is_full: bool = False  # the shared folder, in the last step


@dataclass(frozen=True)
class Submission:
    rounds: tuple[Round, ...]
    run: str = "up"  # shapes the weights, but no fingerprint
    run_id: str = "up"
    lineage: str = "7"
    folder: str = "rescues"
    takes_latest: bool = False
    nodes: int = 2
    trainings: int = 1
    disk: str = ""  # the hosts of jobs with the same one have the same disks
    write_interval_s: int = 15
    gap: int = 0  # the steps from one saved step to the next, after the first ones of a round; 0: each is saved


def hashed(*parts):
    return zlib.crc32(repr(parts).encode())


class Job:
    def __init__(self, history, uid, submission):
        self.uid = uid
        self.trainings = ()
        self._history = history
        self._machines = history.machines
        self._storage = history.machines.storage
        self._submission = submission
        self._numbers = count()
        self._hosts = []
        self._expected = history.stored[submission.run], "Furthest step"
        self._is_lasting = False  # a later job can read what the last round has written

    def run(self):
        has_crashed = False
        for number, planned in enumerate(self._submission.rounds, 1):
            self._hosts = self._hosts or [None] * self._submission.nodes
            self._hosts = [host or self._new_host(rank, planned) for rank, host in enumerate(self._hosts)]
            if self._submission.takes_latest and chain.skip_if_finished(self._hosts[-1].options):
                assert self._submission.run in self._history.succeeded, "Own run"
                break
            for rank, host in enumerate(self._hosts):
                self._cut_off(host.name, rank, planned)
                host.seat(self, number, self._hosts)
            resuming._earlier = resuming._Earlier()
            bringing.indexes = {}
            bringing.beside_shards = {}
            self._alerts = len(self._machines.alerts)
            ranks_in_turn.run(self._hosts, lambda ranks, planned=planned: self._script(ranks, planned))
            self._storage.is_full = False
            has_crashed = any(host.name in self._storage.crashed for host in self._hosts)
            self._end(CRASH if has_crashed else planned.end)
            if has_crashed:
                break
        self._machines.hosts.clear()
        return has_crashed

    def _cut_off(self, name, rank, planned):
        if planned.away is not None and planned.away[0] == rank:
            self._storage.away_until[name, planned.away[1]] = self._storage.now + planned.away[2]

    def _new_host(self, rank, planned):
        number = next(self._numbers)
        name = f"{self.uid}-{number}"
        self._cut_off(name, rank, planned)
        host = Host(self._machines, name, f"{self._submission.disk or self.uid}-{number}", self._options)
        self.trainings = remember(self.trainings, host.recalled)
        return host

    def _options(self):
        given = self._submission
        words = [f"--nnodes={given.nodes}", "--rdzv-endpoint=head", f"--rdzv-id={given.run_id}", "--rescue"]
        words.append(f"--rescue-write-interval={given.write_interval_s}")
        if given.takes_latest:
            words.append("--rescue-from=latest")
        options = parse([*words, __file__], {"RENDEZVOUSD_LINEAGE": given.lineage})
        field = {"folder": "rescue_dir", "bucket": "rescue_bucket"}.get(self._history.place)
        return replace(options, **{field: str(self._storage.shared / given.folder)}) if field else options

    def _end(self, end):
        if end in (GOES_ON, LINGERS):
            self._machines.living = [self._hosts] * (1 if end == LINGERS else 100)
            return
        stated = self._hosts[0].stated
        dying = {DEATH: self._hosts[-1:], FIRST_DEATH: self._hosts[:1], CRASH: self._hosts}.get(end, [])
        leaving = {LEAVE: self._hosts[-1:], NOTICE: self._hosts, SUCCESS: self._hosts}.get(end, [])
        for host in dying:
            self._storage.crash(host.name)
            del self._machines.hosts[host.name]
        for host in self._hosts:
            if host not in dying:
                host.run(host.launcher.repair())
        for host in leaving:
            host.run(host.launcher.end(Exit(code=0 if end == SUCCESS else 93, text="", is_outcome=end != LEAVE)))
            del self._machines.hosts[host.name]
        said = re.compile(rf"has (rescued|written its part of) step {stated.in_memory}: .* to {self._storage.shared}")
        is_saved = all(any(map(said.search, host.lines)) for host in leaving)
        if end == NOTICE and is_saved:
            self._note_stored(stated.in_memory)
        if end == SUCCESS:
            self._history.stored[self._submission.run] = 0
            self._history.succeeded.add(self._submission.run)
        is_kept = end == KILL or (end == LEAVE and is_saved and self._is_lasting)
        self._expected = (stated.in_memory, "Furthest step") if is_kept else (stated.beyond_host, "True cost")
        self._hosts = [None if host in (*dying, *leaving) else host for host in self._hosts]

    def _note_stored(self, step):
        if self._is_lasting:
            self._history.stored[self._submission.run] = max(step, self._history.stored[self._submission.run])

    # ------------------------------------------------------------------------------------------------- on each rank

    def _script(self, ranks, planned):
        for order in range(1, self._submission.trainings + 1):
            is_last = order == self._submission.trainings
            chosen, step = self._resume(ranks, order, is_last=is_last)
            record = Record(chosen.folder, chosen.record)
            record.update(has_shards=True)
            start = chosen.start(resumes=chosen.has_snapshot)
            parts = ShardTensors(found={KEY: torch.zeros(1, dtype=torch.int64)}, replicas=(ranks.rank(),))
            files = Files(str(chosen.folder.stem), is_local=chosen.is_local)
            filler = SlotFiller(files, slots.of_this_worker(), parts, ranks, start)
            filler.voter.interval_s = self._submission.gap * STEP_S
            first_steps = FIRST_STEPS_WITH_GAPS if self._submission.gap else FIRST_STEPS
            last = step + planned.steps if is_last else first_steps
            for number in range(step + 1, last + 1):
                if is_last and planned.is_full and number == last and self._history.place == "folder":
                    self._fill_disk()
                self._step(ranks, chosen, record, filler, parts, order, number)
                if number == step + 1:
                    launcher_link.send(messages.Advanced())
                if is_last and not self._storage.is_full:
                    self._note_stored(self._machines.present.stated.in_folder)
            if not is_last:
                filler.file_now()
                record.end("final")
                whole = filler.voter.plan.whole
                record.update(last_point=last if whole is None else whole.step)
            filler._is_filed = lambda is_last=is_last, stock=filler._is_filed: not is_last and stock()
            filler.close()

    def _fill_disk(self):
        self._storage.is_full = True
        self._machines.look_at_room()
        self._history.stored[self._submission.run] = 0

    def _step(self, ranks, chosen, record, filler, parts, order, step):
        """Each step is an epoch, if the history has draws."""
        state = hashed(self._submission.run, order, step, ranks.rank())
        self._storage.now += STEP_S / ranks.size()
        parts.found[KEY].fill_(state)
        self._storage.is_in_step = True
        if self._history.has_draws:
            Attachment(chosen.folder, "", step).write_bytes(b"%d" % state)
        if step == 2:
            record.update(has_named_reading=True)
        if filler.voter.plan.skips(filler.voter.times.reached + 1):
            filler.skip_step(step)
            self._history.unsaved_steps += 1
        else:
            filler.mark()
            filler.end_step(step, SavedStep(step=step, job=chosen.owner, ranks={ranks.rank(): {}}).stored)
        self._storage.is_in_step = False
        if filler.voter.is_vote_due:
            filler.before_update()

    def _resume(self, ranks, order, *, is_last):
        output = Path.cwd()
        request = resuming.Request(path=None, asks_newest=False, advice="", output=output, home=output, old_name="old")
        identity = Identity(output=str(output), shapes="same", order=order, weights=str(order), world_size=ranks.size())
        chosen = resuming.agree(ranks, request, lambda: identity)
        self.trainings = remember(self.trainings, [str(chosen.folder.stem)])
        self._machines.present.follow(self)
        is_shared = chosen.folder.stem.is_relative_to(self._storage.shared) and not chosen.is_local
        self._is_lasting = is_shared or self._history.place == "bucket"
        step = chosen.search.newest.name.step if chosen.has_snapshot else 0
        if step:
            state = hashed(self._submission.run, order, step, ranks.rank())
            assert chosen.search.newest.own.tensor(KEY).item() == state, "Own run"
            draws = chosen.search.newest.attachments.get(f"e{step}-")
            assert draws == (b"%d" % state if self._history.has_draws else None), "Whole step"
        is_excused = self._is_excused()
        if is_last and ranks.rank() == 0:
            self._history.resumed.append(step)
            expected, invariant = self._expected
            assert is_excused or step >= expected, invariant
        chosen.folder.is_away = False
        return chosen, step

    def _is_excused(self):
        """Only a long outage may raise an alert."""
        has_alert = len(self._machines.alerts) > self._alerts
        assert not has_alert or self._history.has_long_outage, "Furthest step"
        return has_alert
