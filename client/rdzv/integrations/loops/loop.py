"""One training of a hand-written loop: when its steps begin and end, and its replayed step.

The snapshot of a step is taken right after its update, with the small state of just before. The replayed step restores
both there, so the script's own tail advances its schedulers and counters again. The tail may also change large state,
like an average. The snapshot follows that before an evaluation or a save, and when the script asks for the next batch.
The replayed step puts it back at the same places.

The script may evaluate on one rank, and `break` cannot be told from an exception. So neither uses a collective.
"""

from __future__ import annotations

import functools
import logging
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, TypeVar, cast

import torch
from torch.nn import Module

from rdzv import reporting, stopping
from rdzv.integrations.loops.declared import Declared, rates_in
from rdzv.integrations.loops.passes import END, Pass
from rdzv.integrations.loops.samplers import Orders, Processes, begin_twice
from rdzv.integrations.loops.signs import Signs
from rdzv.integrations.loops.step import Step, range_in
from rdzv.integrations.loops.tail import Tail
from rdzv.integrations.phases import CurrentPhase
from rdzv.rescue import launcher, reading
from rdzv.rescue.batch_marks import BatchMarks
from rdzv.rescue.draws import Draws
from rdzv.rescue.training import Description, Training, outermost
from rdzv.state import exchange, generators, modules, torch_private, values
from rdzv.state.errors import Refused, reason
from rendezvousd.common.text import listed

log = logging.getLogger("rdzv.rescue")

Method = TypeVar("Method", bound=Callable[..., Any])

ADVICE = "only the job that has written the rescue of a loop resumes from it"
CURE = "keep the counter in the state: rdzv.State(..., step=0)"


def _on_device(method: Method) -> Method:
    """The exchange and the random state use the present GPU."""

    @functools.wraps(method)
    def call(loop: Loop, *args: Any) -> Any:
        with loop._declared.on_device():
            return method(loop, *args)

    return cast(Method, call)


class Loop:
    """The `Framework` of a `Training`, and the `Listener` of its `Signs`. All ranks make the same calls."""

    def __init__(self, declared: Declared, description: Description) -> None:
        self.training, self._declared = Training(), declared
        self._stack, self._phase, self._processes = ExitStack(), CurrentPhase(), Processes()
        self._orders = Orders()
        self._marks, self._asked = BatchMarks(), 0  # of the present step; the indexes that its body has asked for
        self.steps = self._passes = self._passes_in_epoch = self._nested = 0
        self._stop_calls = stopping.calls()
        self._own: dict[str, Any] = {}  # what the rescue has of this rank
        self._epoch: tuple[int, int | None, list[Any]] = 0, None, []
        self._pass: Pass | None = None
        self._pass_began: list[Any] = []
        self._numbers: range | None = None  # of the pass, if it only counts
        self._step: Step | None = None
        self._last: Step | None = None  # that has ended
        self._last_values: dict[str, Any] = {}  # the small ones, at its end
        self._start: dict[str, Any] = {}  # of this rank, before the step's first fetch
        self._mark: object = None  # of its batches
        self._calls, self._calls_max = 0, len(declared.optimizers)  # of optimizers in one body
        self._tail: Tail | None = None  # None: the step has no snapshot yet
        self._left: Tail | None = None  # at the end of the last pass
        self._is_locked = self._has_named_save = False
        self._problem = ""
        self._weights = {*map(id, declared.model.parameters()), *map(id, declared.trained())}
        self.training.choose(declared.model, description, None, asks_newest=False, advice=ADVICE)
        self._saved = self.training.saved  # until the end of the replayed step
        self.resumed = None if self._saved is None else Step(**self._saved["more"])

    @property
    def is_in_pass(self) -> bool:
        return self._pass is not None

    def drop_rescue(self, why: str) -> None:
        """Call this before `begin`."""
        launcher.not_resumed(f"{why}, so the rescue is not used after all")
        self.training.forget_rescue()
        self._saved = self.resumed = None

    @_on_device
    def begin(self) -> None:
        declared, training = self._declared, self.training
        self._read(declared.read)  # it finds the large values
        declared.lend()
        if self.resumed is not None:
            assert self._saved is not None
            # Without the end of the tail, the replayed step may never come back to this object.
            training.saved = self._saved | {"settled": 1 + self.resumed.has_ended}
        training.begin(self, declared.model, declared.optimizer, declared.holders, "")
        if not training.is_armed:
            return
        if declared.lacks_scheduler():
            launcher.log_on_rank_0("the optimizer has a scheduler that is not in the rdzv.State, so no rescue has it")
        if self.resumed is not None and self._saved is not None:
            training.state.put_optimizer(self._saved)  # the script may save a checkpoint before its first update
            self._put_large()
            self._own, self._passes = training.saved_rank_state()["framework"], self.resumed.passes
            self._orders = Orders(_mine(self.resumed.pass_began)["orders"])
            self._processes.earlier = list(self._own["processes"])
            self._calls_max = max(self._calls_max, self.resumed.updates)
        self._stack.enter_context(outermost())
        self._signs = Signs(self, self._stack)
        self._stack.callback(self._phase.end)

    def leave(self) -> None:
        """The script has left the loop, maybe with an exception. The last step can still be rescued."""
        self.end_pass(self._pass)
        self._stack.close()
        reporting.report_step(None, done=True)

    @_on_device
    def finish(self) -> None:
        """Save the last step, unless the script has changed its state since."""
        self.leave()
        is_whole = not self._is_locked and self._left is not None and self._left.is_unchanged()
        if self.training.is_armed and all(self.training.gather(is_whole)):
            self.training.finish()
        else:
            self.training.close()

    # ------------------------------------------------------------------------------------------ epochs and passes

    @_on_device
    def begin_epoch(self, number: int, item: int | None) -> None:
        self.end_pass(self._pass)  # after a `break`, the script may still have its iterator
        self.end_step()
        self._require_replay()
        if self.resumed is not None and self.training.is_replaying:
            self._put(_mine(self.resumed.epoch_began), with_loaders=False)
        else:
            self._orders = Orders()
        mine = self._read(lambda: {"random": generators.read(), "values": self._declared.read()})
        self._epoch, self._passes_in_epoch = (number, item, self._gather(mine)), 0

    @_on_device
    def begin_pass(self, iterable: Any) -> Pass | None:
        """Return None if this pass had ended before the rescue."""
        self.end_step()
        self._require_replay()
        self._passes_in_epoch += 1
        resumed = self.resumed if self.training.is_replaying else None
        if resumed is not None and self._passes_in_epoch <= resumed.passes_in_epoch:
            self._orders = Orders(_mine(resumed.pass_began)["orders"])
            return None
        self._phase.end()
        self._numbers = range_in(iterable)
        began = None if resumed is None else _mine(resumed.pass_began)
        if began is not None and self._has_own_random():
            generators.put(began["random"])
        draws, self._declared.skipped = Draws(self.training.folder), iterable
        draws.begin_epoch(self._passes, is_replayed=resumed is not None)
        self._pass, self._pass_began, self._passes = Pass(iterable, draws), [], self._passes + 1
        if resumed is not None and began is not None:
            self._resume(self._pass, resumed, began)
        return self._pass

    @_on_device
    def fetch(self, present: Pass) -> tuple[int, Any] | None:
        """Return the next batch with its index. None: the pass has ended. Raises SystemExit in a drain."""
        if not self.training.is_armed:  # it has given up
            self.leave()
            return None if (batch := present.fetch()) is END else (present.index - 1, batch)
        if present is not self._pass:
            raise RuntimeError(
                "rdzv.batches() is used in a later epoch: call it once in each one, or leave out epochs()"
            )
        if self.end_step():
            self._stop_if_asked()
        elif self._step is not None and self._is_due(present.index - 1):
            self._fail("makes no update at the batch of its rescue")
        step = self._step or self._begin_step(present)
        self._calls = self._signs.depth = 0
        self._phase.end()
        self.training.pause()
        if (batch := present.fetch()) is END:
            return None
        if not self._pass_began:
            self._pass_began = self._gather(present.began | {"orders": self._orders.found})
        step.pass_began, step.last, step.length = self._pass_began, present.index - 1, present.length
        self._marks.note(batch, present.loaders)
        return step.last, batch

    def end_pass(self, present: Pass | None) -> None:
        """The pass has ended, or the script has left it."""
        if present is None or present is not self._pass:
            return
        self.before_read()
        self.training.wait_for_copy()
        if self._tail is None and not self._is_locked:
            self._step = None  # its batches have only added to the gradients
        if (last := self._step or (self._last if present.has_ended else None)) is not None:
            last.ends_pass = True
        self._orders = Orders()
        self._pass, self._left = None, Tail(self._declared, watches_weights=True)
        self._phase.begin("evaluation")  # or the hang detection would take it for a long step

    @contextmanager
    def without_updates(self) -> Iterator[None]:
        self._nested += 1
        try:
            yield
        finally:
            self._nested -= 1

    def _resume(self, present: Pass, resumed: Step, began: Mapping[str, Any]) -> None:
        assert self._saved is not None
        size, start = exchange.size(), self._own["start"]
        position = start["position"] if size == resumed.size else start["position"] | {"state": None, "previous": {}}
        present.resume(began, position, lambda length: resumed.first_at(length, size), can_skip=self._own["can_skip"])
        self._put({"random": start["position"]["random"], "values": start["values"]}, with_loaders=True)
        groups = zip(self._declared.optimizer.param_groups, self._saved["optimizer"]["param_groups"], strict=False)
        for group, saved in groups:  # the beginning of the epoch may have advanced a scheduler
            group["lr"] = values.fill_content(group.get("lr"), values.snapshot(saved.get("lr")))
        if size != resumed.size:
            launcher.log_on_rank_0(
                f"the world size was {resumed.size} and is {size}, so the loop resumes at batch {present.index}"
                f"{_of(present.length)} for batch {resumed.first}{_of(resumed.length)}. This epoch may repeat or leave "
                "out some samples. The global batch and the schedule change too, unless the script adapts them"
            )

    def _require_replay(self) -> None:
        if self.training.is_replaying and self.resumed is not None and self._passes > self.resumed.passes:
            self._fail("ends a pass before the step of its rescue")

    def _fail(self, what: str) -> None:
        path = self.training.source
        raise RuntimeError(f"rdzv: the loop {what}. If a plain counter decides that, {CURE}. Remove {path} to go on")

    # -------------------------------------------------------------------------------------------------- steps

    def _begin_step(self, present: Pass) -> Step:
        self._start = self._read(lambda: {"position": present.position(), "values": self._declared.read()})
        self._marks.take()
        self._asked, self._mark, known = 0, None, self._last or self.resumed
        self._step = Step(
            size=exchange.size(),
            epoch=self._epoch[0],
            epoch_item=self._epoch[1],
            epoch_began=self._epoch[2],
            passes=self._passes - 1,
            passes_in_epoch=self._passes_in_epoch - 1,
            pass_began=self._pass_began,
            first=present.index,
            span=1 if known is None else known.span,
            start=None if self._numbers is None else self._numbers.start,
        )
        self.training.begin_step(self._step)
        return self._step

    @_on_device
    def end_step(self) -> bool:
        """End the step if the last body has made an update, and return whether it has."""
        if (step := self._step) is None or (self._tail is None and not self._is_locked):
            return False
        is_replayed = self._saved is not None
        if self._is_locked:  # not all its optimizers have made a step
            self._begin_update()
            self._end_update(step, updates=0)
        step.has_ended, step.rates = True, self._declared.rates()
        self._declared.lend()
        self.training.refresh_snapshot()
        self.training.finalize_snapshot()
        if is_replayed and self.resumed is not None:
            self._declared.take_back()
            self._compare_rates(self.resumed.rates, step.rates, "after")
        self._last_values = self._read(self._declared.read)
        if is_replayed and self.resumed is not None:
            self._compare_values(self.resumed)
        self._step, self._last, self._tail, self._saved = None, step, None, None
        return True

    def owns(self, optimizer: Any) -> bool:
        if self._pass is None:  # the replayed step is followed by the same code, so no snapshot may follow this update
            return False
        return not self._weights.isdisjoint(map(id, modules.optimized([optimizer])))

    @_on_device
    def before_update(self, scaler: Any, optimizer: Any) -> None:
        if (step := self._step) is None or not self.training.is_armed:
            return
        self._phase.end()
        self._calls += 1
        if not self._declared.has(optimizer):
            self._problem = "an optimizer that is not in its rdzv.State changes its model"
        if self._nested:
            self._problem = "it makes updates in an rdzv.batches() that began before the last one had ended"
        if self.training.is_replaying and not self._replays_update(scaler, optimizer):
            return
        if self._tail is not None and self._saved is not None:
            launcher.log_on_rank_0(
                "the rescue was taken between two updates of one batch. What the script computes before the first one "
                "may differ for the others"
            )
            self.training.finalize_snapshot()
            self._saved = None
        if scaler is not None:
            step.scalers += [None] * (self._calls - 1 - len(step.scalers)) + [[scaler.state_dict(), False]]
        self._begin_update()

    @_on_device
    def after_update(self, scaler: Any, optimizer: Any) -> None:
        if (step := self._step) is None or not self._is_locked:
            return
        if scaler is not None and len(step.scalers) == self._calls:
            step.scalers[-1][1] = torch_private.has_overflow(scaler, optimizer)
        self._calls_max = max(self._calls_max, self._calls)
        due = self.resumed.updates if self.training.is_replaying and self.resumed is not None else self._calls_max
        if self._calls == due:
            self._end_update(step, updates=self._calls)

    def _is_due(self, index: int) -> bool:
        """Return whether the replayed step must have made its update with this batch, or with an earlier one."""
        resumed = self.resumed
        return (
            self.training.is_replaying
            and resumed is not None
            and resumed.size == exchange.size()
            and index >= resumed.last
        )

    def _replays_update(self, scaler: Any, optimizer: Any) -> bool:
        """Return whether the rescue is restored in this update. A GradScaler decides as it did."""
        assert self.resumed is not None
        if self.resumed.size == exchange.size() and self._step is not None and self._step.last < self.resumed.last:
            return False
        if scaler is not None and (known := [*self.resumed.scalers[self._calls - 1 :], None][0]) is not None:
            torch_private.set_overflow(scaler, optimizer, is_found=known[1])
            scaler.load_state_dict(known[0])
        self._is_locked = True
        return self._calls == self.resumed.updates

    def _begin_update(self) -> None:
        if self._mark is None:
            self._mark = self._marks.take()[0], self._asked
        self.training.batches.note(self._mark, () if self._pass is None or self._asked else self._pass.loaders)
        if self.training.is_replaying and self._saved is not None:
            self._compare_rates(rates_in(self._saved["optimizer"]["param_groups"]), self._declared.rates(), "of")
        self._declared.lend()
        self.training.begin_update()
        self._is_locked = True

    def _end_update(self, step: Step, *, updates: int) -> None:
        if self.training.is_replaying and self._saved is not None:
            self.steps = self._saved["step"]
        elif self._tail is None:
            self.steps += 1
        step.updates, step.span, step.has_changed = updates, max(step.span, step.last + 1 - step.first), False
        self._declared.lend()
        self.training.end_update(self.steps)
        self._declared.take_back()
        self._tail, self._is_locked = Tail(self._declared), False
        if self._saved is None or not self._saved["is_final"]:  # the job would seem to go back
            reporting.report_step(self.steps)

    @_on_device
    def before_read(self) -> None:
        step, resumed = self._step, self.resumed if self._saved is not None else None
        if step is None or self._tail is None or self._is_locked or not self.training.is_armed:
            return
        repeats = resumed is not None and resumed.has_ended
        if (step.has_changed and not repeats) or not self._tail.has_new_average():
            return
        if resumed is not None and (resumed.has_changed or resumed.has_ended):
            with reading.alone():
                self._put_large()
        step.has_changed, self._tail = True, Tail(self._declared)
        if not repeats:
            self.training.refresh_snapshot()

    def before_copy(self, module: Module) -> None:
        if self._saved is None or not self.training.is_replaying or self._has_named_save:
            return
        if not self._weights.isdisjoint(map(id, module.parameters())):
            self._has_named_save = True
            launcher.log_on_rank_0(
                f"the script saves or copies its model before it repeats step {self._saved['step']}, and gets "
                "the weights after that step. A checkpoint that it writes now is ahead of its counter. Save after "
                "the optimizer's step, or after the epoch"
            )

    def before_mode(self, module: Module, *, trains: bool) -> None:
        if self._pass is None or not self._declared.is_whole_model(module):
            return
        if trains:
            self._phase.end()
        elif module.training:
            self.training.wait_for_copy()
            self._phase.begin("evaluation")

    def iterate(self, loader: Any, begin: Callable[[], Any]) -> Any:
        starts, present = torch_private.starts_for_good(loader), self._pass
        had_started = starts and self._processes.note_start(loader)
        # Before a pass, `islice(loader, 100)` begins an iteration.
        is_first = (present is None or present.is_fetching) and self._orders.begin(
            loader, starts=starts and not had_started
        )
        if had_started and not is_first:
            begin = functools.partial(begin_twice, loader, begin)
        if present is not None and present.is_fetching:
            return present.iterate(loader, begin)
        self.before_read()
        return begin()

    def note_indexes(self, indexes: Any) -> None:
        """A body that takes its batch from an iterator begins that again in each round. The step's mark shows it."""
        if (
            self._pass is not None
            and not self._pass.is_fetching
            and torch.is_grad_enabled()
            and self._declared.is_training()
        ):
            self._asked = zlib.crc32(repr(indexes).encode(), self._asked)

    def _stop_if_asked(self) -> None:
        if stopping.calls() == self._stop_calls and self.training.is_armed:  # otherwise the script asks, and saves
            self._stop_calls += 1
            if stopping.should_stop():
                self.training.save_now()
                stopping.leave()

    def _compare_rates(self, before: Sequence[float], now: Sequence[float], when: str) -> None:
        pairs = [(old, new) for old, new in zip(before, now, strict=False) if old != new]
        if pairs and self.resumed is not None and self.resumed.size == exchange.size():
            self.resumed.rates = []  # one line is enough
            launcher.log_on_rank_0(
                f"the learning rate {when} the repeated step is {pairs[0][1]:.6g}, and it was {pairs[0][0]:.6g}. "
                f"If the script computes it from a plain counter, {CURE}"
            )

    def _compare_values(self, resumed: Step) -> None:
        """Only the writer's values are known. They cannot be restored, because each rank may have its own."""
        if resumed.ended is None or (resumed.ended[0], resumed.size) != (exchange.rank(), exchange.size()):
            return
        now = self._declared.digests(self._last_values)
        if names := [f"state.{name}" for name, it in resumed.ended[1].items() if now.get(name, it) != it]:
            log.warning(
                "rdzv: the repeated step has computed another %s after its update. If that depends on the loss or the "
                "outputs, change it before the optimizer's step",
                listed(names),
            )

    # -------------------------------------------------------------------------------------------------- the state

    def _read(self, read: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """A failure is reported in the next update, so that all ranks give up at the same step."""
        try:
            return read()
        except Exception as error:  # noqa: BLE001  state_dict() is code of the script
            self._problem = str(error) if isinstance(error, Refused) else f"its state cannot be read ({reason(error)})"
            return {}

    def _gather(self, mine: Any) -> list[Any]:
        try:
            return self.training.gather(mine)
        except Refused as why:
            self._problem = str(why)
            return [{}]

    def _has_own_random(self) -> bool:
        """A rank that the job did not have must not draw the numbers of another."""
        return self.resumed is not None and exchange.rank() < self.resumed.size

    def _put(self, saved: Mapping[str, Any], *, with_loaders: bool) -> None:
        self._declared.put(saved["values"], with_loaders=with_loaders)
        if self._has_own_random():
            generators.put(saved["random"])

    def _put_large(self) -> None:
        assert self._saved is not None
        self._declared.lend()
        self.training.state.put_large(self._saved, is_last=False)
        self._declared.take_back()

    def rank_state(self) -> dict[str, Any]:
        if self._problem:
            raise Refused(self._problem)
        can_skip = self._pass is not None and self._pass.can_skip
        started = [*self._processes.started, *self._processes.earlier]
        return {"start": self._start, "values": self._declared.read(), "can_skip": can_skip, "processes": started}

    def put_rank_state(self, state: dict[str, Any]) -> None:
        if lost := self._declared.put(state["values"], with_loaders=False):
            launcher.log_on_rank_0(f"cannot restore {listed(sorted(f'state.{it}' for it in lost))}: the type differs")

    def extra_state(self, loop_position: Step) -> dict[str, Any]:
        if loop_position is self._step and self._tail is not None and not self._tail.has_same_average():
            raise Refused("an average of the weights has changed since the optimizer's step")
        if loop_position.has_ended:
            # Shards are copied before `end_step` has read the values.
            ended = self._last_values if loop_position is self._last else self._declared.read()
            return vars(loop_position) | {"ended": (exchange.rank(), self._declared.digests(ended))}
        return dict(vars(loop_position))

    def put_extra_state(self, extra: dict[str, Any]) -> Iterable[str]:
        return ()

    def kept_frozen(self) -> Iterable[torch.Tensor]:
        return ()

    def stateful(self) -> Sequence[Any]:
        return ()  # they are values of the state


def _mine(of_ranks: Sequence[Any]) -> Any:
    """A rank that the job did not have gets the value of another one."""
    return of_ranks[exchange.rank() % len(of_ranks)]


def _of(length: int | None) -> str:
    return "" if length is None else f" of {length}"
