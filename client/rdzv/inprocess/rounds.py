"""`rdzv.rounds()`: one iteration of a loop for each round, in a process that survives them."""

from __future__ import annotations

import math
import os
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

import rdzv.api.publishing as publishing
import rdzv.api.reporting as reporting
from rdzv.api.links import rounds_link
from rdzv.api.links.link import is_secondary
from rdzv.compat import frames, group_timeouts
from rdzv.inprocess import before_loop
from rdzv.inprocess.errors import RoundBroken

if TYPE_CHECKING:
    from types import CodeType, TracebackType

    from rdzv.api.links.rounds_link import LauncherLink
    from rdzv.inprocess.channel import Channel
    from rdzv.inprocess.group import Groups
    from rdzv.inprocess.repeat import Step
    from rdzv.inprocess.sharing import Shared
    from rdzv.state.declared_values import DeclaredValues as State  # the reference shows the public name

_Place: TypeAlias = "tuple[tuple[CodeType, int], ...]"
Connect = Callable[[Callable[[], object], Callable[[], None]], "LauncherLink | None"]
F = TypeVar("F", bound=Callable[["World"], object])

# The neighbours of a worker that died get an error before the launcher knows of the death, and long before if a whole
# node is gone. An error that looks like this waits for the launcher's word. Without one, the worker reports it.
WORD_S = 15.0
NCCL_WORD_S = 2.0  # NCCL reports an error only after its own retries, so a lost node is known by then
SAME_ERROR_S = 1.0  # an error leaves `step`, and then `process_group`; only the first one waits
SILENT_S = 5.0  # a step waits at least this long for a rank that sends nothing, whatever timeout the script has
_EXITS = (SystemExit, KeyboardInterrupt, GeneratorExit)  # torch's CheckpointException is no Exception either


class Loop:
    """What the iterations of this process have in common."""

    def __init__(self, connect: Connect = rounds_link.connect) -> None:
        self.groups: Groups | None = None  # from the first one on
        self.has_state = False  # this process has formed a group, and so it has the state of the job
        self.holds_state: Callable[[], bool] = lambda: True  # all of it, and not torn
        self.made = 0  # process groups in this round
        self.store: Any = None  # the bootstrap store of this round; under rdzvrun it is a RoundStore
        self.channel: Channel | None = None  # of the last process group
        self._no_word_at = -math.inf  # when the launcher had no word about an error
        self._nccl_failed_at: float | None = None  # infinite: it has been reported
        self._is_over = False
        self._link = connect(self._end_calls, self._tidy)

    @property
    def link(self) -> LauncherLink | None:
        """Return the link to the launcher. None: a failure elsewhere ends this process. That is so in a second loop
        too, because the worker that replaces a dead one begins with the first loop."""
        return None if self._is_over else self._link

    def finish(self) -> None:
        """Report that this worker has left its loop, with all others."""
        if self.link is not None:
            self.link.finish()
            self._is_over = True

    def drop_out(self, why: str) -> None:
        """Report that this worker has left its loop before the others."""
        if self.link is not None:
            self.link.drop_out(why)
            self._is_over = True

    def close(self) -> None:
        """Close the socket to the launcher in a forked child."""
        if self._link is not None:
            self._link.close()

    def need_groups(self) -> Groups:
        if self.groups is None:
            from rdzv.inprocess.group import Groups

            self.groups = Groups()
        return self.groups

    def _end_calls(self) -> bool:
        if _has_round_store() and self.store is not None:
            self.store.end_call()
        return self.groups is not None and self.groups.end_collectives()

    def _tidy(self) -> None:
        if self.groups is not None:
            self.groups.tidy()
            self._watch_nccl()

    def _watch_nccl(self) -> None:
        """Report an error of NCCL. The thread that trains gets none: it waits for the GPU, which waits for ever."""
        assert self.groups is not None
        link, now = self.link, time.monotonic()
        if link is None or link.is_out or not (text := self.groups.nccl_error()):
            self._nccl_failed_at = None
        elif self._nccl_failed_at is None:
            self._nccl_failed_at = now
        elif now >= self._nccl_failed_at + NCCL_WORD_S:
            self._nccl_failed_at = math.inf
            link.report_failure(text)

    @property
    def is_broken(self) -> bool:
        return self.link is not None and self.link.broken.is_set()

    def check(self) -> None:
        """Raise RoundBroken if the round is over."""
        reporting.note_check()
        if self.is_broken:
            raise RoundBroken(f"round {round_number()} is over")

    def as_break(self, error: BaseException) -> BaseException:
        """Return a RoundBroken if this error comes from the end of the round, and otherwise the error itself."""
        if self.link is None or isinstance(error, (RoundBroken, *_EXITS)):
            return error
        if is_secondary(error):
            is_same = time.monotonic() < self._no_word_at + SAME_ERROR_S
            if not is_same and not self._ends_round(error):
                self._no_word_at = time.monotonic()
        elif not isinstance(error, RuntimeError | OSError):
            return error
        return RoundBroken(f"round {round_number()} is over") if self.is_broken else error

    def _ends_round(self, error: BaseException) -> bool:
        """Return whether the round is over after this error of a collective. If no worker has died, the network has
        failed or a worker hangs. This one must not end for that, because it may be the last with the state."""
        assert self.link is not None
        if self.link.has_word_of_break(WORD_S):
            return True
        if self.link.has_finished_peer or (self.groups is not None and self.groups.may_be_stale):
            return False  # a mistake of the script, which another round would repeat
        self.link.report_failure("".join(traceback.format_exception(error)))
        return self.link.has_word_of_break(WORD_S)

    def open_channel(self, timeout: timedelta | None) -> Channel | str:
        """Return the channel for the values of all ranks, or why there is none. `timeout`: of the default group."""
        import torch.distributed as dist

        from rdzv.inprocess.channel import Channel

        if self.channel is not None:
            self.channel.stop()
        try:
            group = self.need_groups().form_side(self.check) if dist.get_world_size() > 1 else None
        except ConnectionError as error:
            return str(error) or repr(error)
        timeout = group_timeouts.raised(timeout or dist.default_pg_timeout)
        self.channel = Channel(group, self.check, max(timeout.total_seconds(), SILENT_S))
        return self.channel

    def next_round(self) -> None:
        """Wait for the next round of this process."""
        assert self.link is not None
        self.link.leave(holds=self.has_state and self.holds_state())
        self.made, self.store = 0, None
        for name in ("rdzv.api.reporting", "rdzv.api.stopping", "rdzv.api.store"):
            if (module := sys.modules.get(name)) is not None:
                module.enter_round()


class World:
    """One round, as this worker sees it. All values follow the round, also if the next one begins while the process
    group is being made. So read them inside the `with` block."""

    def __init__(self, loop: Loop, state: State | None) -> None:
        self._loop = loop
        self._state = state
        self._on_form: list[Callable[[World], object]] = []
        self._shared: Shared | None = None
        self._first: _Place | None = None  # of the first process group of this iteration
        self._is_done = False

    @property
    def rank(self) -> int:
        return int(os.environ.get("RANK", "0"))

    @property
    def size(self) -> int:
        return int(os.environ.get("WORLD_SIZE", "1"))

    @property
    def round(self) -> int:
        return round_number()

    @property
    def newcomers(self) -> tuple[int, ...]:
        """Return the ranks that were in no process group before this one. Known once it has formed."""
        return self._formed.newcomers

    @property
    def survivors(self) -> tuple[int, ...]:
        """Return the ranks that were in an earlier process group. Known once this one has formed."""
        return self._formed.survivors

    @property
    def committed(self) -> int:
        """Return the step that all workers had when the process group had formed. -1: there is no state."""
        return self._formed.committed

    @property
    def _formed(self) -> Shared:
        if self._shared is None:
            raise RuntimeError("this is known inside `with world.process_group(...)`")
        return self._shared

    def process_group(self, backend: str | None = None, **options: Any) -> _Group:
        """Make the default process group of this round for a `with` block, and give all workers the newest state.

        If the round breaks, the block ends quietly. All other exceptions leave it. `backend` and `options`: as for
        `torch.distributed.init_process_group`, without the store, the rank and the world size.

        With `enable_reconfigure=True` the group is the same object in all rounds, and DDP wrappers can be kept. This
        needs gloo and torch 2.14, and raises ValueError otherwise.
        """
        from rdzv.inprocess.kept_group import check_options

        check_options(backend, options)
        return _Group(self, self._loop, backend, options, _place())

    def on_form(self, callback: F) -> F:
        """Call `callback(world)` each time the process group of this iteration has formed. Can be a decorator."""
        self._on_form.append(callback)
        return callback

    def step(self, state: State) -> Step:
        """Run one training step in a `with` block. At its end `state.step` grows by 1.

        If the round breaks within the step, random numbers, buffers, schedulers and gradients are put back, so that the
        next round can repeat it. Parameters must be changed only by optimizers that `state` has.
        """
        from rdzv.inprocess.repeat import Step

        return Step(state, self._loop.check, self._loop.as_break)

    def check(self) -> None:
        """Raise RoundBroken if this round is over. `step` calls it. Without `step`, call it once in each step: nothing
        interrupts a script that computes, and a worker that is alone in its round has no collective that fails."""
        self._loop.check()

    def done(self) -> bool:
        """Wait until all workers of the round have called this. Return False if the round breaks before: then the loop
        has another iteration. It is called at the end of each iteration, so you need it only to know the answer."""
        loop = self._loop
        if self._is_done or not _has_round_store():
            return True
        if loop.link is None:
            self._is_done = True
            with suppress(RuntimeError):  # a store that has gone is no failure of a worker that has finished
                self._count("done")  # workers of other nodes may have a link, and wait
            return True
        loop.link.is_out = False
        try:
            loop.check()
            store, key = _store(loop), self._count("done")
            with reporting.phase(reporting.WAITS):  # another rank may evaluate for hours, and that is no hang
                store.wait([key], timedelta.max)
        except (RuntimeError, RoundBroken) as error:
            if not isinstance(loop.as_break(error), RoundBroken):
                raise
            return False
        finally:
            loop.link.is_out = True
        self._is_done = True
        loop.finish()
        return True

    def _count(self, what: str) -> str:
        """Report to all workers that this one has come this far. Return the key that exists when all have."""
        store, made = _store(self._loop), self._loop.made
        key = f"all {what}/{made}"
        if store.add(f"{what}/{made}", 1) == self.size:
            store.set(key, "")
        return key

    def _form(self, backend: str | None, options: dict[str, Any]) -> None:
        import torch.distributed as dist

        from rdzv.inprocess.group import default_device
        from rdzv.inprocess.sharing import GroupWorker, share
        from rdzv.inprocess.tracked_state import tracker_of

        loop = self._loop
        loop.made += 1
        if self._state is not None:
            loop.holds_state = tracker_of(self._state).holds_state
        waits = nullcontext()
        present = (round_number(), os.environ.get(rounds_link.ROUND_UID))
        if "init_method" not in options:
            # Each group needs its own keys: gloo would connect to the closed ports of the last one.
            store = dist.PrefixStore(f"group/{loop.made}", _store(loop))
            options = {"store": store, "rank": self.rank, "world_size": self.size, **options}
            waits = loop.store.for_new_workers() if _has_round_store() else waits
        with waits:
            if backend != "gloo" and _has_round_store():
                # NCCL can wait for others only without an end, so all must be there before.
                _store(loop).wait([self._count("there")])
            loop.need_groups().form(backend, options, loop.store, survives=loop.link is not None, round_=present)
        loop.need_groups().connect(loop.check)
        member = GroupWorker(
            has_state=loop.has_state,
            device=default_device(),
            open_channel=lambda: loop.open_channel(options.get("timeout")),
            check=loop.check,
            round=present,
            keeps_copies=loop.link is not None,
        )
        self._shared = share(None if self._state is None else tracker_of(self._state), member)
        loop.has_state = True
        if (kept := loop.need_groups().kept) is not None:
            kept.reset_wrappers()  # after share(), which puts back `requires_grad`
        for callback in self._on_form:
            callback(self)


class _Group:
    def __init__(self, world: World, loop: Loop, backend: str | None, options: dict[str, Any], place: _Place) -> None:
        self._world = world
        self._loop = loop
        self._backend = backend
        self._options = options
        self._place = place
        self._is_left_out = False

    def __enter__(self) -> None:
        """Form the group. If the round breaks meanwhile, form that of the next one.

        New workers begin a round with the first block of an iteration. So another block cannot go on in the next
        round: it has no group, and ends at its first collective.
        """
        while not self._has_formed():
            if self._world._first not in (None, self._place):
                self._is_left_out = True
                return
            self._loop.next_round()
        self._world._first = self._world._first or self._place

    def _has_formed(self) -> bool:
        if self._loop.link is not None:
            self._loop.link.is_out = False
        try:
            self._loop.check()
            publishing.follow(self._loop)
            self._world._form(self._backend, self._options)
        except BaseException as error:
            broken = isinstance(self._loop.as_break(error), RoundBroken)
            self._end(failed=True)
            if not broken:
                raise
            return False
        return True

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        if self._is_left_out:
            return not isinstance(error, _EXITS)
        broken = error is not None and isinstance(self._loop.as_break(error), RoundBroken)
        if error is not None and not broken and self._loop.link is not None:
            self._loop.link.script_failed(error)
            if is_secondary(error):
                self._loop.need_groups().explain(error)
        self._end(failed=error is not None)
        return broken

    def _end(self, *, failed: bool) -> None:
        publishing.follow(None)
        try:
            if self._loop.channel is not None:
                self._loop.channel.leave(waits=not failed or self._loop.is_broken)
            self._loop.need_groups().destroy(round_number(), failed=failed)
        finally:
            if self._loop.link is not None:
                self._loop.link.is_out = True


def _place() -> _Place:
    """Return where the script calls `process_group`: the present instruction of each function that runs."""
    return tuple(map(frames.position_of, frames.stack(frames.caller(2))))


def round_number() -> int:
    """Return the number of the present round."""
    return int(os.environ.get("RENDEZVOUSD_ROUND", "1"))


def _has_round_store() -> bool:
    """Return whether rdzvrun serves the bootstrap store. Nodes with and without `--recovery=inprocess` use it in the
    same way, so that they can meet."""
    return rounds_link.ROUND_UID in os.environ and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"


def _store(loop: Loop) -> Any:
    """Return the bootstrap store of this round."""
    if loop.store is None:
        import torch.distributed as dist

        from rdzv.inprocess.round_store import RoundStore

        if _has_round_store():
            loop.store = RoundStore(loop.check)
        elif "RANK" in os.environ:
            loop.store = next(dist.rendezvous("env://"))[0]
        else:
            loop.store = dist.HashStore()  # no launcher has started this process, so it is alone
    return loop.store


_loop: Loop | None = None  # a process has one, because it has one socket


def present_link() -> LauncherLink | None:
    """Return the link to the launcher, also after the end of its loop. None: there is none, or no loop has begun."""
    return None if _loop is None else _loop._link


def use(connect: Connect) -> None:
    """Connect to this launcher, and forget the last one."""
    global _loop
    _loop = Loop(connect)


def _forget() -> None:
    """A forked child, like that of a data loader, is no worker."""
    global _loop
    if _loop is not None:
        _loop.close()
    _loop = None


os.register_at_fork(after_in_child=_forget)


def rounds(state: State | None = None) -> Iterator[World]:
    """Return a loop with one iteration for each round of this process.

        state = rdzv.State(model=model, optimizer=optimizer, step=0)
        for world in rdzv.rounds(state):
            with world.process_group("gloo"):
                ddp = DistributedDataParallel(model, init_sync=False)
                while state.step < last:
                    with world.step(state):
                        train(ddp, batch(state.step, world.rank, world.size))

    With `rdzvrun --recovery=inprocess` a worker goes on with the next iteration after a failure elsewhere. The loop
    ends when all workers have reached the end of their iteration. Without the option there is one iteration, and a
    failure ends this process as usual. `state` is given to newcomers, and to workers that are behind. None: the script
    does this itself.
    """
    global _loop
    before_loop.end()
    if state is not None:
        from rdzv.inprocess.tracked_state import attach

        attach(state)
    if _loop is None:
        _loop = Loop()
    loop = _loop  # a forked child has none
    loop.has_state = False  # a second loop may have another one
    if loop.link is not None and loop.link.has_round:
        loop.link.enter()
    elif loop.link is not None:
        loop.next_round()
    while True:
        world = World(loop, state)
        try:
            yield world
        except GeneratorExit:
            loop.drop_out("its script has left the loop")
            raise
        if world.done():
            return
        loop.next_round()
