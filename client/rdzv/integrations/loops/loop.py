"""One training of a hand-written loop: its epochs, its passes over batches, and where the next round begins in them.

A pass without an update is an evaluation. It uses no collective, and the next round repeats it as it is.
"""

from __future__ import annotations

import functools
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from enum import Enum, auto
from typing import Any, TypeVar, cast

import torch
from torch.nn import Module

from rdzv import reporting, stopping
from rdzv.integrations.loops import notices, samplers
from rdzv.integrations.loops.declared import Declared
from rdzv.integrations.loops.passes import END, Pass
from rdzv.integrations.loops.signs import Signs
from rdzv.integrations.loops.step import Step, range_in
from rdzv.integrations.loops.steps import Steps
from rdzv.integrations.loops.tail import Tail
from rdzv.integrations.phases import CurrentPhase
from rdzv.rescue import launcher, rehearsal
from rdzv.rescue.batch_marks import BatchMarks
from rdzv.rescue.draws import Draws
from rdzv.rescue.training import Description, Training, outermost
from rdzv.state import exchange, generators, torch_private, values
from rdzv.state.changes import is_audit

Method = TypeVar("Method", bound=Callable[..., Any])

ADVICE = "only the job that has written the rescue of a loop resumes from it"


class Earlier(Enum):
    """A pass that had ended before the rescue, in its epoch."""

    TRAINED = auto()
    EVALUATED = auto()


def _on_device(method: Method) -> Method:
    """The exchange and the random state use the present GPU."""

    @functools.wraps(method)
    def call(loop: Loop, *args: Any, **named: Any) -> Any:
        with loop._declared.on_device():
            return method(loop, *args, **named)

    return cast(Method, call)


class Loop:
    """The `Batches` of its `Steps`, and the `Loaders` of its `Signs`."""

    def __init__(self, declared: Declared, description: Description) -> None:
        self.training, self._declared = Training(), declared
        self.generators = notices.OwnGenerators()
        self.at_first_update: Callable[[], object] = bool
        self._stack, self._phase = ExitStack(), CurrentPhase()
        self._orders, self._processes = samplers.Orders(), samplers.Processes()
        self._marks, self._asked = BatchMarks(), 0  # of the present step; the indexes that its body has asked for
        self._mark: object = None  # of its batches
        self._passes = self._nested = 0  # with an update; iterators inside the present one
        self._stop_calls = stopping.calls()
        self._own: dict[str, Any] = {}  # what the rescue has of this rank
        self._epoch: tuple[int, int | None, list[Any]] = 0, None, []
        self._earlier: list[bool] = []  # for each pass of this epoch that has ended: whether it has made an update
        self._pass: Pass | None = None
        self._began: dict[str, Any] = {}  # of the pass on this rank
        self._all_began: list[Any] = []  # from its first update on
        self._numbers: range | None = None  # of the pass, if it only counts
        self._start: dict[str, Any] = {}  # of this rank, before the step's first fetch
        self._left: Tail | None = None  # at the end of the last pass
        self._has_resumed = False
        self.training.choose(declared.model, description, None, asks_newest=False, advice=ADVICE)
        self.steps = Steps(declared, self.training, self)

    @property
    def is_in_pass(self) -> bool:
        return self._pass is not None

    @property
    def resumed(self) -> Step | None:
        """The step of the rescue, until it is replayed."""
        return self.steps.resumed if self.training.is_replaying else None

    def drop_rescue(self, why: str) -> None:
        """Call this before `begin`."""
        launcher.not_resumed(f"{why}, so the rescue is not used after all")
        self.training.forget_rescue()
        self.steps.saved = self.steps.resumed = None

    @_on_device
    def begin(self) -> None:
        self.steps.begin(self._stack)
        if not self.training.is_armed:
            return
        if self._declared.lacks_scheduler():
            launcher.log_on_rank_0("the optimizer has a scheduler that is not in the rdzv.State, so no rescue has it")
        if (resumed := self.resumed) is not None:
            self._own, self._passes = self.training.saved_rank_state()["framework"], resumed.passes
            if resumed.size == exchange.size():  # a rank may have left out more batches than the writer
                vars(resumed).update(self._own["batches"])
            self._orders = samplers.Orders(_mine(resumed.pass_began)["orders"])
            self._processes.earlier = list(self._own["processes"])
        self._stack.enter_context(outermost())
        self._signs = Signs(self.steps, self, self._stack, has_several_optimizers=len(self._declared.optimizers) > 1)
        self._stack.callback(self._phase.end)

    def leave(self) -> None:
        """The script has left the loop, maybe with an exception. The last step can still be rescued."""
        self.end_pass(self._pass)
        self._stack.close()
        reporting.report_step(None, done=True)

    @_on_device
    def finish(self, *, has_run_out: bool) -> None:
        """Save the last step, unless the script has changed its state since."""
        if has_run_out:
            self.steps.end_step(is_agreed=True)
            self.steps.exchange_values()
        self.leave()
        is_whole = not self.steps.is_locked and self._left is not None and self._left.is_unchanged()
        if self.training.is_armed and not self.training.is_true_on_any_rank(not is_whole):
            self.training.finish()
        else:
            self.training.close()

    # ------------------------------------------------------------------------------------------ epochs and passes

    @_on_device
    def begin_epoch(self, number: int, item: int | None) -> None:
        self.end_pass(self._pass)  # after a `break`, the script may still have its iterator
        self.steps.end_step(is_agreed=True)
        self.steps.exchange_values()  # an evaluation on some ranks may have ended the step there
        self._require_replay()
        if (resumed := self.resumed) is not None:
            self._put(_mine(resumed.epoch_began), with_loaders=False)
        else:
            self._orders = samplers.Orders()
        mine = self.steps.read(lambda: {"random": generators.read(), "values": self._declared.read()})
        self._epoch, self._earlier = (number, item, self.steps.gather(mine)()), []

    def pass_over(self) -> Earlier | None:
        """Return what the next pass was if it had ended before the rescue, and count it."""
        if (resumed := self.resumed) is None or len(self._earlier) >= len(self._own["earlier"]):
            return None
        self._earlier = self._own["earlier"][: len(self._earlier) + 1]
        if not self._earlier[-1]:
            return Earlier.EVALUATED
        self._orders = samplers.Orders(_mine(resumed.pass_began)["orders"])
        return Earlier.TRAINED

    @_on_device
    def begin_pass(self, iterable: Any) -> Pass:
        self.steps.end_step(is_agreed=False)
        self._require_replay()
        self._phase.end()
        resumed, self._numbers = self.resumed, range_in(iterable)
        began = None if resumed is None else _mine(resumed.pass_began)
        if began is not None and self._has_own_random():
            generators.put(began["random"])
        draws, self._declared.skipped = Draws(self.training.folder), iterable
        draws.begin_epoch(self._passes, is_replayed=resumed is not None)
        self._pass, self._began, self._all_began = Pass(iterable, draws), {}, []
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
        if self.steps.end_step(is_agreed=True):
            self._stop_if_asked()
            rehearsal.after_step(self.steps.count, self.training.keep)
        elif self.steps.present is not None and self._is_due(present.index - 1):
            self._fail("makes no update at the batch of its rescue")
        step = self.steps.present or self._begin_step(present)
        self.steps.begin_body()
        self._signs.depth = 0
        self._phase.end()
        self.training.pause()
        if (batch := present.fetch()) is END:
            return None
        self._began = self._began or present.began | {"orders": self._orders.found}
        step.last, step.length = present.index - 1, present.length
        self._marks.note(batch, present.loaders)
        return step.last, batch

    def end_pass(self, present: Pass | None) -> None:
        """The pass has ended, or the script has left it."""
        if present is None or present is not self._pass:
            return
        steps = self.steps
        steps.leave_body()
        self.training.wait_for_copy()
        if not steps.has_updated:
            steps.present = None  # its batches have only added to the gradients
        self._pass, self._earlier = None, [*self._earlier, bool(self._all_began)]
        if self._all_began:
            if (last := steps.present or (steps.last if present.has_ended else None)) is not None:
                last.ends_pass = True
            self._passes, self._orders = self._passes + 1, samplers.Orders()
            self._left = Tail(self._declared, watches_weights=True)
        self._phase.begin("evaluation")  # or the hang detection would take it for a long step

    @contextmanager
    def without_updates(self) -> Iterator[None]:
        self._nested += 1
        try:
            yield
        finally:
            self._nested -= 1

    def _resume(self, present: Pass, resumed: Step, began: Mapping[str, Any]) -> None:
        size, start, self._has_resumed = exchange.size(), self._own["start"], True
        position = start["position"] if size == resumed.size else start["position"] | {"state": None, "previous": {}}
        present.resume(began, position, lambda length: resumed.first_at(length, size), can_skip=self._own["can_skip"])
        self.steps.put_groups()
        self._put({"random": start["position"]["random"], "values": start["values"]}, with_loaders=True)
        # The epoch's beginning may have advanced a scheduler.
        self._declared.put_settings({"lr": it} for it in start["rates"])
        if size != resumed.size:
            places = (resumed.first, resumed.length), (present.index, present.length)
            notices.name_other_size((resumed.size, size), *places)

    def _require_replay(self) -> None:
        if self.resumed is not None and self._has_resumed:
            self._fail("ends a pass before the step of its rescue")

    def _fail(self, what: str) -> None:
        raise RuntimeError(
            f"rdzv: the loop {what}. If a plain counter decides that, {notices.CURE}. "
            f"Remove {self.training.source} to go on"
        )

    def _has_own_random(self) -> bool:
        """A rank that the job did not have must not draw the numbers of another."""
        return self.resumed is not None and exchange.rank() < self.resumed.size

    def _put(self, saved: Mapping[str, Any], *, with_loaders: bool) -> None:
        self._declared.put(saved["values"], with_loaders=with_loaders)
        if self._has_own_random():
            generators.put(saved["random"])

    # -------------------------------------------------------------------------------------------------- steps

    def _begin_step(self, present: Pass) -> Step:
        self._start = self.steps.read(lambda: {"position": present.position(), "values": self._declared.read()})
        self._start["rates"] = [values.snapshot(it.get("lr")) for it in self._declared.optimizer.param_groups]
        self._marks.take()
        self._asked, self._mark, known = 0, None, self.steps.last or self.steps.resumed
        step = Step(
            size=exchange.size(),
            epoch=self._epoch[0],
            epoch_item=self._epoch[1],
            epoch_began=self._epoch[2],
            passes=self._passes,
            pass_began=self._all_began,
            first=present.index,
            span=1 if known is None else known.span,
            start=None if self._numbers is None else self._numbers.start,
        )
        self.steps.begin_step(step)
        return step

    def note_update(self, step: Step) -> None:
        self._phase.end()
        if self._nested:
            self.steps.problem = "it makes updates in an rdzv.batches() that began before the last one had ended"
        if not self._all_began:
            step.pass_began = self._all_began = self.steps.gather(self._began)()
            own = self._declared.own_values(self.steps.read(self._declared.read))
            self.steps.has_own_values = self.training.is_true_on_any_rank(bool(own))
        if self._mark is None:
            self._mark = self._marks.take()[0], self._asked
            self._name_what_is_outside()
        self.training.batches.note(self._mark, () if self._pass is None or self._asked else self._pass.loaders)

    def position(self) -> dict[str, Any]:
        return {
            "start": self._start,
            "batches": {name: getattr(self.steps.present, name) for name in ("first", "last", "length")},
            "earlier": self._earlier,
            "can_skip": self._pass is not None and self._pass.can_skip,
            "processes": [*self._processes.started, *self._processes.earlier],
        }

    def _name_what_is_outside(self) -> None:
        if exchange.rank() == 0 and self.steps.last is None:
            self.at_first_update()
        if exchange.rank() == 0 and is_audit(self.steps.count + 1):
            self.generators.leave_out(self._declared.generators())
            self.generators.name_used()

    def _is_due(self, index: int) -> bool:
        """Return whether the replayed step must have made its update with this batch, or with an earlier one."""
        return (resumed := self.resumed) is not None and resumed.size == exchange.size() and index >= resumed.last

    def _stop_if_asked(self) -> None:
        if stopping.calls() == self._stop_calls and self.training.is_armed:  # otherwise the script asks, and saves
            self._stop_calls += 1
            if stopping.should_stop():
                self.training.save_now()
                stopping.leave()

    # -------------------------------------------------------------------------------------------------- signs

    def before_mode(self, module: Module, *, trains: bool) -> None:
        if self._pass is None or not self._declared.is_whole_model(module):
            return
        if trains:
            self._phase.end()
        elif module.training:
            self.training.wait_for_copy()
            self._phase.begin("evaluation")

    def iterate(self, loader: Any, begin: Callable[[], Any]) -> Any:
        self.generators.leave_out(samplers.generators_of(loader))
        starts, present = torch_private.starts_for_good(loader), self._pass
        had_started = starts and self._processes.note_start(loader)
        # Before a pass, `islice(loader, 100)` begins an iteration.
        is_first = (present is None or present.is_fetching) and self._orders.begin(
            loader, starts=starts and not had_started
        )
        if had_started and not is_first:
            begin = functools.partial(samplers.begin_twice, loader, begin)
        if present is not None and present.is_fetching:
            return present.iterate(loader, begin)
        self.steps.before_read()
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


def _mine(of_ranks: Sequence[Any]) -> Any:
    """A rank that the job did not have gets the value of another one."""
    return of_ranks[exchange.rank() % len(of_ranks)]
