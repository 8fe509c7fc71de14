"""The simulated training: workers that connect to the round's bootstrap store, train together, and fail together.

Training is one amount of work for the whole job. It advances while every rank of a round is there. When a rank is lost,
it keeps the progress of the last full second. Most peers of a lost rank fail soon, and some hang until they are
stopped.

If workers call `should_stop()`, training has steps. A worker calls it before each of them, and a step ends when all
workers have begun it. Workers that stop together lose no progress.

Workers that survive a round keep the progress until its end, and give it to the others of the next round. A worker that
another one was a step ahead of is behind.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from rdzv.inprocess.newest import newest
from rdzv.inprocess.rounds import WORD_S
from tests.sim.world.machines import World

if TYPE_CHECKING:
    from tests.sim.world.inprocess import RoundsLoop
    from tests.sim.world.pages import Caller
    from tests.sim.world.rescuers import Rescuer

MEET_S = 10.0  # the time in which the ranks find the store
SUFFER_S = (0.3, 2.0)  # the time in which a rank fails after the loss of another one
HANG_S = 20.0  # collectives of a rank that hangs time out
STEP_S = 0.1
PROMPT = 0.8  # the share of workers that call should_stop() at once when they can
SAVE_S = (0.0, 1.5)  # the time in which a worker saves its state
MEETS_AGAIN_S = (0.002, 0.05)  # the time in which a worker that goes on connects to the next store
BEHIND = 0.2  # the share of survivors that have not finished the last step


@dataclass(eq=False)
class Worker:
    """A process in one round. If it goes on in the next round, it is another object there."""

    node: Any
    round_uid: str
    local_rank: int
    rank: int
    world_size: int
    master: tuple[str, int]
    restart_count: int
    on_end: Callable[[Worker], None]
    env: Mapping[str, str]
    caller: Caller
    counts_for: str  # the round that its end is reported for
    alive: bool = True
    waits: bool = False  # for the next round, and does nothing
    told_to_stop: bool = False
    paused_at: float | None = None  # by its launcher
    dismissed: bool = False  # there is no next round for it
    exit_code: int = 0
    signal: int = 0
    own_fault: bool = False  # it failed by itself, and its failure is not secondary
    hint: bool = False  # its failure looks secondary
    loop: RoundsLoop | None = None  # it can go on in the next round
    rescuer: Rescuer | None = None  # it runs under --rescue
    left_s: float | None = None  # the work that is left, according to its own state; None: it has none
    before: Worker | None = None  # the same process in its last round

    @classmethod
    def of(cls, env: Mapping[str, str], **more: Any) -> Worker:
        """Return the worker with this environment."""
        return cls(env=env, **_from(env), **more)

    def in_round(self, env: Mapping[str, str]) -> Worker:
        """Return this process in the round of this environment. Only the new object is alive."""
        self.caller.enter_round()
        self.alive = False
        return replace(self, env=env, **_from(env), alive=True, waits=False, before=self)

    def __str__(self) -> str:
        who = "the service" if self.is_service else f"rank {self.rank}"
        return f"{who} of {self.round_uid[:6]} on {self.node.name}"

    @property
    def is_service(self) -> bool:
        return "RENDEZVOUSD_SERVICE" in self.env

    @property
    def is_paused(self) -> bool:
        return self.alive and self.paused_at is not None

    @property
    def acts(self) -> bool:
        """Return whether it takes part in its round."""
        return self.alive and not self.waits


def _from(env: Mapping[str, str]) -> dict[str, Any]:
    if "RENDEZVOUSD_ROUND_UID" not in env or "RENDEZVOUSD_SERVICE" in env:
        uid = env.get("RENDEZVOUSD_ROUND_UID", "")
        return {"round_uid": uid, "counts_for": uid, "rank": -1, "world_size": 0, "master": ("", 0), "restart_count": 0}
    return {
        "round_uid": env["RENDEZVOUSD_ROUND_UID"],
        "counts_for": env["RENDEZVOUSD_ROUND_UID"],
        "rank": int(env["RANK"]),
        "world_size": int(env["WORLD_SIZE"]),
        "master": (env["MASTER_ADDR"], int(env["MASTER_PORT"])),
        "restart_count": int(env["TORCHELASTIC_RESTART_COUNT"]),
    }


@dataclass(eq=False)
class Group:
    """The workers of one round that have connected."""

    ranks: dict[int, Worker] = field(default_factory=dict)
    since: float | None = None  # it trains
    left_s: float = 0.0  # the work that was left then ...
    saved_s: float = 0.0  # ... and after its last checkpoint
    made_s: float = 0.0  # the work that it had done when its training stopped
    trains: int = 0  # how often training began; events planned for an earlier time are void
    stepped_at: float | None = None  # when its training stopped
    met: bool = False  # all of them, at some time
    hangs: Worker | None = None
    in_step: set[Worker] = field(default_factory=set)
    stopped: set[Worker] = field(default_factory=set)  # save their state, or have ended after that


class Training:
    def __init__(self, world: World, work_s: float, stubborn: float, *, asks: bool = False) -> None:
        """Create it. `stubborn`: the share of workers that do not end on SIGTERM. `asks`: they call should_stop()."""
        self.world = world
        self._stubborn, self._asks = stubborn, asks
        self.left_s = work_s
        self.on_start: Callable[[Worker], None] = lambda worker: None
        self.on_hang: Callable[[Worker], None] = lambda worker: None
        self.on_meet: Callable[[Worker, str], None] = lambda worker, offer_id: None
        self.on_leave: Callable[[Worker], None] = lambda worker: None
        self.on_train: Callable[[Group], None] = lambda group: None
        self.on_stop: Callable[[Worker], None] = lambda worker: None
        self.on_end: Callable[[Worker], None] = lambda worker: None
        self.on_call: Callable[[Worker, bool], None] = lambda worker, stops: None  # should_stop() has returned
        self.find_store: Callable[[Worker], str] = lambda worker: ""  # the offer whose store is there; empty: none
        self.opaque = False  # see Wide
        self.longest_stall_s = 0.0
        self._stalled_at = self._stalled_until = 0.0
        self._groups: dict[str, Group] = {}
        self._chance = world.random("training")

    def start(self, worker: Worker) -> None:
        """Start a new process."""
        if not worker.round_uid:
            assert worker.loop is not None
            worker.loop.set_up()
            return
        self.on_start(worker)
        if not worker.is_service:  # which serves until it is stopped
            self.world.after(self._chance.uniform(0.05, 0.3), self._begin, worker)

    def _begin(self, worker: Worker) -> None:
        if worker.alive:
            if worker.loop is not None:
                worker.loop.enter()
            self._meet(worker, self.world.now + MEET_S)

    def go_on(self, worker: Worker) -> None:
        """Let a worker that has waited begin the next round."""
        self.on_start(worker)
        self.world.after(self._chance.uniform(*MEETS_AGAIN_S), self._meet, worker, self.world.now + MEET_S)

    def _meet(self, worker: Worker, until: float) -> None:
        if not worker.acts:
            return
        offer_id = self.find_store(worker)
        if not offer_id:
            if self.world.now >= until:
                self._fail_after(worker, hint=True)
            else:
                self.world.after(0.5, self._meet, worker, until)
            return
        self.on_meet(worker, offer_id)
        group = self._groups.setdefault(worker.round_uid, Group())
        group.ranks[worker.rank] = worker
        if not all(w.acts for w in group.ranks.values()):
            self.world.after(HANG_S, self._suffer, worker)
        elif len(group.ranks) == worker.world_size:
            self._train(group)
        else:
            self.world.after(HANG_S, self._miss, group, worker)

    def _train(self, group: Group) -> None:
        """All ranks have met, and share the newest state. New workers have that of the last checkpoint."""
        group.since, group.trains, group.met = self.world.now, group.trains + 1, True
        workers = [worker for _, worker in sorted(group.ranks.items())]
        left_s = [self.left_s if worker.left_s is None else worker.left_s for worker in workers]
        found = [(round(-it / STEP_S), worker.left_s is not None) for it, worker in zip(left_s, workers, strict=True)]
        group.left_s = group.saved_s = left_s[newest(found)]
        self.on_train(group)
        for worker in workers:
            if worker.rescuer is not None:
                worker.rescuer.arm(group)
        if self._asks:
            self.world.after(STEP_S, self._step, group, group.trains)
        else:
            self.world.after(max(group.left_s, 0.5), self._complete, group, group.trains)

    def _miss(self, group: Group, worker: Worker) -> None:
        """A rank has waited for the others long enough. One may have ended before it connected."""
        if not group.met:
            self._suffer(worker)

    def _complete(self, group: Group, trains: int) -> None:
        if group.since is None or group.trains != trains:
            return
        if self.world.now < self._stalled_until:
            self.world.at(self._stalled_until, self._complete, group, trains)
            return
        if any(worker.is_paused for worker in group.ranks.values()):
            self.world.after(1.0, self._complete, group, trains)
            return
        self._keep(group)
        for worker in list(group.ranks.values()):
            self._finish(worker, self._chance.uniform(0.0, 0.2))

    def _finish(self, worker: Worker, after_s: float, *, saves: bool = False) -> None:
        """The script of this worker ends."""
        if worker.rescuer is not None:
            worker.rescuer.finish(after_s, saves=saves)
        if worker.loop is not None:
            worker.loop.finish()
        self.world.after(after_s, self.end, worker)

    def _keep(self, group: Group, save_every_s: float = 1.0) -> None:
        """Keep the progress that a group has made: checkpoints, and the state of workers that may survive."""
        if group.since is None:
            return
        made_s = group.made_s = self.world.now - group.since
        group.stepped_at = self._last_step_at()
        group.since = None
        group.saved_s = max(0.0, group.left_s - made_s // save_every_s * save_every_s)
        self.left_s = min(self.left_s, group.saved_s)
        for worker in group.ranks.values():
            if worker.loop is not None:
                behind_s = STEP_S if self._chance.random() < BEHIND else 0.0
                worker.left_s = min(group.left_s, max(0.0, group.left_s - made_s) + behind_s)

    def stall(self, seconds: float) -> None:
        """Let all workers wait for a frozen one. None of them fails."""
        self._stalled_at = self._last_step_at()
        self._stalled_until = max(self._stalled_until, self.world.now + seconds)
        self.longest_stall_s = max(self.longest_stall_s, seconds)

    def stepped_at(self, round_uid: str) -> float | None:
        """Return when the workers of this round finished their last step. None: they have finished none."""
        group = self._groups.get(round_uid)
        if group is None:
            return None
        if group.since is None:
            return group.stepped_at
        return min([self._last_step_at(), *(it.paused_at for it in group.ranks.values() if it.is_paused)])

    def _last_step_at(self) -> float:
        return self._stalled_at if self.world.now < self._stalled_until else self.world.now

    def interrupt(self, group: Group) -> None:
        """A worker holds its step for a rescue, so no worker gets further."""
        self._keep(group)

    # --------------------------------------------------------------------------------------------------- its steps

    def _step(self, group: Group, trains: int) -> None:
        """Let workers begin the next step, or end it if all have begun it."""
        living = [worker for worker in group.ranks.values() if worker.acts and worker not in group.stopped]
        if group.trains != trains or not living:
            return
        if group.since is not None and group.in_step.issuperset(living):
            group.in_step.clear()
            if self.world.now - group.since >= max(group.left_s, 0.5):
                self._complete(group, trains)
                group.trains += 1
                return
        for worker in living:
            is_held = worker.rescuer is not None and worker.rescuer.is_asked
            if worker not in group.in_step and not is_held and not worker.is_paused and self._chance.random() < PROMPT:
                self._ask(group, worker)
        self.world.after(STEP_S, self._step, group, trains)

    def _ask(self, group: Group, worker: Worker) -> None:
        stops = worker.caller.ask()
        if stops is None:
            return
        self.on_call(worker, stops)
        if not stops:
            group.in_step.add(worker)
            return
        self._keep(group, save_every_s=0.001)
        group.stopped.add(worker)
        self._finish(worker, self._chance.uniform(*SAVE_S), saves=True)

    # ---------------------------------------------------------------------------------------------------- the end

    def end(
        self, worker: Worker, *, exit_code: int = 0, number: int = 0, own_fault: bool = False, hint: bool = False
    ) -> None:
        """A worker's process ends."""
        if not worker.alive:
            return
        was_acting, worker.alive = worker.acts, False
        worker.exit_code, worker.signal, worker.hint = exit_code, number, hint
        worker.own_fault = worker.own_fault or own_fault
        self.on_end(worker)
        worker.on_end(worker)
        if worker.loop is not None:
            worker.loop.ended()
        if was_acting:
            self._gone(worker, finished=exit_code == 0 and number == 0)

    def leave(self, worker: Worker) -> None:
        """A worker leaves its round, and waits for the next one."""
        worker.waits = True
        self.on_leave(worker)
        self._gone(worker, finished=False)

    def _gone(self, worker: Worker, *, finished: bool) -> None:
        """A worker no longer takes part in its round. The others notice it."""
        group = self._groups.get(worker.round_uid)
        if group is None or not (worker.rank in group.ranks or worker.is_service) or (group.met and finished):
            return  # a rank that has finished is not missed
        self._keep(group)
        for peer in group.ranks.values():
            if peer.acts:
                hangs = self._chance.random() < 0.3
                after_s = HANG_S if hangs else self._chance.uniform(*SUFFER_S)
                self.world.after(SUFFER_S[0] if self.opaque else after_s, self._suffer, peer)

    def _suffer(self, worker: Worker) -> None:
        self._fail_after(worker, hint=self._chance.random() < 0.6 and not self.opaque)

    def _fail_after(self, worker: Worker, **how: bool) -> None:
        """Let a worker fail because of others. One that can go on waits some time to learn that its round is over."""
        self.world.after(WORD_S if worker.loop is not None else 0.0, self._give_up, worker, how)

    def _give_up(self, worker: Worker, how: dict[str, bool]) -> None:
        if worker.is_paused:
            self.world.after(1.0, self._give_up, worker, how)
        elif worker.acts and (worker.rescuer is None or not worker.rescuer.survives()):
            self.end(worker, exit_code=1, **how)

    def fail(self, worker: Worker, exit_code: int, number: int) -> None:
        """Let a worker fail by itself."""
        self.end(worker, exit_code=exit_code, number=number, own_fault=True)

    def hang(self, worker: Worker) -> None:
        """Let a worker stop making progress. All of them notice it by a timeout."""
        group = self._groups.get(worker.round_uid)
        if group is None or not worker.acts or group.since is None or worker.is_service:
            return
        self._keep(group)
        group.hangs, worker.own_fault = worker, True
        self.on_hang(worker)
        for peer in group.ranks.values():
            self.world.after(HANG_S / 2 + self._chance.uniform(0.0, 1.0), self._time_out, peer)

    def hangs(self, round_uid: str) -> Worker | None:
        """Return the worker of this round that hangs."""
        group = self._groups.get(round_uid)
        return None if group is None else group.hangs

    def _time_out(self, worker: Worker) -> None:
        self._fail_after(worker, own_fault=True)

    def is_blocked(self) -> bool:
        """Return whether a worker cannot leave its collective, though its connections are shut."""
        return self._chance.random() < self._stubborn

    def stop(self, worker: Worker, number: int, grace_s: float) -> None:
        """Send a worker the signal, and SIGKILL after the grace."""
        self.on_stop(worker)
        worker.told_to_stop = True
        stubborn = self._chance.random() < self._stubborn
        if worker.is_paused and number != signal.SIGKILL:
            self.world.fail("Pause", f"{worker} is paused, and gets a chance to save")
        if not stubborn:
            after_s = min(grace_s, self._chance.uniform(0.0, 0.3))
            self.world.after(after_s, lambda: self.end(worker, number=number))
        else:
            self.world.after(grace_s, lambda: self.end(worker, number=int(signal.SIGKILL)))
