"""The steps of a hand-written loop: when they begin and end, and the replayed step.

The snapshot of a step is taken right after its update, with the small state of just before. The replayed step restores
both there, so the script's own tail advances its schedulers and counters again. The tail may also change large state,
like an average. The snapshot follows that before an evaluation or a save, and when the script asks for the next batch.
The replayed step puts it back at the same places, or after its tail if it does not reach them. It has another loss, so
the small state is read again after the tail, and the ranks exchange the script's own values.

The script may evaluate on one rank, and `break` cannot be told from an exception. So neither uses a collective, and
the exchange after a `break` waits for the end of the epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any, Protocol

from torch import Tensor
from torch.nn import Module

from rdzv import reporting
from rdzv.integrations.deepspeed import rescue as deepspeed
from rdzv.integrations.loops import notices
from rdzv.integrations.loops.declared import Declared, rates_in
from rdzv.integrations.loops.optimizers import PartsOfSeveral
from rdzv.integrations.loops.step import Step
from rdzv.integrations.loops.tail import Tail
from rdzv.rescue import launcher, reading
from rdzv.rescue.training import Training
from rdzv.state import exchange, modules, torch_private, values
from rdzv.state.errors import Refused, reason
from rdzv.state.modules import ModuleTensors
from rendezvousd.common.text import listed


class Batches(Protocol):
    """What the steps need of the loop around them."""

    @property
    def is_in_pass(self) -> bool: ...

    def note_update(self, step: Step) -> None:
        """All ranks are about to exchange their state for an update of this step."""

    def position(self) -> dict[str, Any]:
        """Return where this rank was when the present step began."""


class Steps:
    """The `Framework` of a `Training`, and the `Updates` of its `Signs`. All ranks make the same calls."""

    def __init__(self, declared: Declared, training: Training, batches: Batches) -> None:
        self._declared, self._training, self._batches = declared, training, batches
        self.count = 0
        self.saved = training.saved  # until the end of the replayed step
        self.resumed = None if self.saved is None else Step(**self.saved["more"])
        self.present: Step | None = None
        self.last: Step | None = None  # that has ended
        self.problem = ""  # the next update reports it, so that all ranks give up at the same step
        self.has_own_values = False  # on any rank
        self.is_locked = False
        self._calls, self._calls_max = 0, len(declared.optimizers)  # of optimizers in one body
        self._pauses: set[int] = set()  # calls after which the body computes the gradients for the next one
        self._tail: Tail | None = None  # None: the step has no snapshot yet
        self._after: dict[str, Any] | None = None  # what `_end_tail` has read in the present step
        self._left: Tail | None = None  # of the moment at which the script has left the present step's body
        self._unsent: dict[str, Any] | None = None  # own values after the last step, until they are exchanged
        self._values: tuple[Step, Callable[[], list[Any]]] | None = None  # of all ranks, after the tail of this step
        self._restored: dict[str, Any] | None = None  # own values at the replayed update, if the rescue has no later
        self._has_named_copy = False
        self._weights = {*map(id, declared.model.parameters()), *map(id, declared.trained())}

    @property
    def has_updated(self) -> bool:
        """Whether the present step has begun an update."""
        return self._tail is not None or self.is_locked

    def begin(self, stack: ExitStack) -> None:
        """Arm the training until the stack is closed. The script gets the large state of the rescue now."""
        declared, training, optimizer = self._declared, self._training, self._declared.optimizer
        self.read(declared.read)  # it finds the large values
        declared.lend()
        if self.resumed is not None and self.saved is not None:
            # Without the end of the tail, the replayed step may never come back to this object.
            training.saved = self.saved | {"settled": 1 + (self.resumed.has_ended and not self._ends_alone())}
        if declared.engine is not None:
            optimizer = deepspeed.follow(declared.engine, stack, self._wait_for_copy, self._after_engine)
        elif declared.is_sharded and len(declared.optimizers) > 1:
            optimizer = PartsOfSeveral(ModuleTensors(declared.model), optimizer)
        training.begin(self, declared.model, optimizer, declared.holders, "")
        if training.is_armed and self.resumed is not None and self.saved is not None:
            if self._has_saved_groups():  # otherwise the script may still add one
                training.state.put_optimizer(self.saved)  # the script may save a checkpoint before its first update
            self._put_large()
            self._calls_max = max(self._calls_max, self.resumed.updates)

    def _ends_alone(self) -> bool:
        """Return whether `_restore_tail` restores the end of the replayed step. The `Training` would use a collective
        for that, and after a `break` only some ranks may go on to another pass."""
        resumed = self.resumed
        return resumed is not None and resumed.has_ended and resumed.was_left and not self._declared.is_sharded

    def put_groups(self) -> None:
        """Give the optimizer the groups that the script has added in the epochs before that of the rescue."""
        if self.saved is not None and not self._has_saved_groups():
            self._training.state.put_optimizer(self.saved)

    def _has_saved_groups(self) -> bool:
        assert self.saved is not None
        groups = self._declared.optimizer.param_groups, self.saved["optimizer"]["param_groups"]
        return self._declared.is_sharded or len(groups[0]) == len(groups[1])

    def begin_step(self, step: Step) -> None:
        self.present = step
        self._training.begin_step(step)

    def begin_body(self) -> None:
        self._calls = 0

    def end_step(self, *, is_agreed: bool) -> bool:
        """End the step if the last body has made an update, and return whether it has. `is_agreed`: all ranks are
        here."""
        if (step := self.present) is None or not self.has_updated:
            return False
        resumed = None if self.saved is None else self.resumed
        if self.is_locked:  # not all its optimizers have made a step
            self._begin_update(step)
            self._end_update(step, updates=0)
        after = self._end_tail()
        step.counters, step.settings, step.rates = after["counters"], after["settings"], rates_in(after["settings"])
        if resumed is not None:  # not earlier, because an exception may have cut the tail short
            notices.name_other_counters(after["restored"])
            self._compare_rates(resumed.rates, step.rates, "after")
        step.has_ended, self.last, self._unsent = True, step, after["values"]
        self._declared.lend()
        # The replayed step would evaluate what the script has changed only after its evaluation.
        if self._left is None or resumed is not None or self._left.is_unchanged():
            self._training.refresh_snapshot()
        if resumed is not None:
            self._declared.take_back()
        if is_agreed:
            self.exchange_values()
        self._training.finalize_snapshot()
        self.present = self._tail = self._after = self._left = self.saved = None
        return True

    def exchange_values(self) -> None:
        """Exchange the own values after the last step, unless that is done. All ranks are here."""
        if self._unsent is not None and self.last is not None:
            self._values, self._unsent = (self.last, self.gather(self._unsent)), None

    def read(self, read: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        try:
            return read()
        except Exception as error:  # noqa: BLE001  state_dict() is code of the script
            self.problem = str(error) if isinstance(error, Refused) else f"its state cannot be read ({reason(error)})"
            return {}

    def gather(self, mine: Any) -> Callable[[], list[Any]]:
        try:
            return self._training.gather(mine)
        except Refused as why:
            self.problem = str(why)
            return lambda: [{}]

    # ------------------------------------------------------------------------------------------------- updates

    def owns(self, optimizer: Any) -> bool:
        # The replayed step is followed by the same code, so no snapshot may follow an update outside of a pass.
        if not self._batches.is_in_pass or self._declared.engine is not None:
            return False
        return not self._weights.isdisjoint(map(id, modules.optimized([optimizer])))

    def before_update(self, scaler: Any, optimizer: Any) -> None:
        if (step := self.present) is None or not self._training.is_armed:
            return
        self._calls += 1
        if not self._declared.has(optimizer):
            self.problem = "an optimizer that is not in its rdzv.State changes its model"
        if self._training.is_replaying and not self._replays_update(step, scaler, optimizer):
            return
        if self._tail is not None and self.saved is not None:
            notices.name_half_step()
            self._training.finalize_snapshot()
            self.saved = self._restored = None
        if scaler is not None:
            step.scalers += [None] * (self._calls - 1 - len(step.scalers)) + [[scaler.state_dict(), False]]
        self._begin_update(step)

    def before_scale(self, scaler: Any) -> None:
        """A script compares the scale before and after an update to find out whether that was skipped."""
        if self._training.is_replaying and self.resumed is not None and not self.is_locked:
            known = [it[0] for it in self.resumed.scalers if it is not None]
            if known and all(it == known[0] for it in known):
                scaler.load_state_dict(known[0])

    def after_closure(self) -> None:
        """Random numbers and buffers have changed since the exchange, and the replayed step makes other passes."""
        if self.present is not None and self.is_locked and self._calls == self._due_call():
            self._begin_update(self.present)

    def after_update(self, scaler: Any, optimizer: Any) -> None:
        if (step := self.present) is None or not self.is_locked:
            return
        if scaler is not None and len(step.scalers) == self._calls:
            step.scalers[-1][1] = torch_private.has_overflow(scaler, optimizer)
        self._calls_max = max(self._calls_max, self._calls)
        if self._calls == self._due_call():
            self._end_update(step, updates=self._calls)

    def before_backward(self) -> None:
        """A GAN spends much of its time between two updates, so it gets a snapshot there too. Shards need none."""
        if self.is_locked and self._calls and not self._declared.is_sharded:
            self._pauses.add(self._calls)

    def _due_call(self) -> int:
        """Return the call of an optimizer after which the next snapshot is taken or restored."""
        if self._training.is_replaying and self.resumed is not None:
            return self.resumed.updates
        return self._calls if self._calls in self._pauses else max(self._calls_max, self._calls)

    def _wait_for_copy(self) -> None:
        self._training.wait_for_copy(is_update=True)

    def _after_engine(self) -> None:
        """DeepSpeed also steps its scheduler, unless the gradients overflow. So all is exchanged after its step."""
        if self._batches.is_in_pass:
            with self._declared.on_device():
                self.before_update(None, self._declared.optimizer)
                self.after_update(None, self._declared.optimizer)

    def _replays_update(self, step: Step, scaler: Any, optimizer: Any) -> bool:
        """Return whether the rescue is restored in this update. A GradScaler decides as it did."""
        assert self.resumed is not None
        if self.resumed.size == exchange.size() and step.last < self.resumed.last:
            return False
        if scaler is not None and (known := [*self.resumed.scalers[self._calls - 1 :], None][0]) is not None:
            torch_private.set_overflow(scaler, optimizer, is_found=known[1])
            scaler.load_state_dict(known[0])
        self.is_locked = True
        return self._calls == self.resumed.updates

    def _begin_update(self, step: Step) -> None:
        with self._declared.on_device():
            self._batches.note_update(step)
            if self._training.is_replaying and self.saved is not None and self._declared.engine is None:
                self._compare_rates(rates_in(self.saved["optimizer"]["param_groups"]), self._declared.rates(), "of")
            self._declared.lend()
            self._training.begin_update()
        self.is_locked = True

    def _end_update(self, step: Step, *, updates: int) -> None:
        is_replayed = self._training.is_replaying
        if is_replayed and self.saved is not None:
            self.count = self.saved["step"]
        elif self._tail is None:
            self.count += 1
        step.updates, step.span, step.changed = updates, max(step.span, step.last + 1 - step.first), []
        self._declared.lend()
        with self._declared.on_device():
            self._training.end_update(self.count)
            self._declared.take_back()
            self._tail, self.is_locked = Tail(self._declared), False
        if is_replayed and self.resumed is not None and self.resumed.values is None:
            self._restored = self._own_values()
        if self.saved is None or not self.saved["is_final"]:  # the job would seem to go back
            reporting.report_step(self.count)

    # ---------------------------------------------------------------------------------------------------- tail

    def before_read(self) -> None:
        step, resumed = self.present, self.resumed if self.saved is not None else None
        if step is None or self._tail is None or not self._is_in_tail():
            return
        self._check_restored()
        repeats = resumed is not None and resumed.has_ended
        with self._declared.on_device():
            if (step.changed and not repeats) or not (names := self._tail.new_averages()):
                return
            if resumed is not None and (resumed.changed or resumed.has_ended):
                with reading.alone():
                    self._put_large()
            step.changed, self._tail = names, Tail(self._declared)
            if not repeats:
                self._training.refresh_snapshot()

    def leave_body(self) -> None:
        """The script has left its pass, with `break` or an exception."""
        if self.present is not None and self._is_in_tail():
            self.present.was_left = True
            self._end_tail()
            self.before_read()
            self._left = Tail(self._declared, watches_weights=True)

    def _is_in_tail(self) -> bool:
        return self._tail is not None and self._left is None and not self.is_locked and self._training.is_armed

    def _end_tail(self) -> dict[str, Any]:
        """Return the small state after the loop's body. The replayed step gets the original one first."""
        if self._after is None:
            self._check_restored()
            restored = [] if self.saved is None or self.resumed is None else self._restore_tail(self.resumed)
            self._after = {
                "restored": restored,
                "counters": self.read(self._declared.counters),
                "settings": modules.settings_of(self._declared.optimizer),
                "values": self._own_values() if self.has_own_values else None,
            }
        return self._after

    def _restore_tail(self, resumed: Step) -> list[str]:
        """Return the names of the counters that had another result."""
        step = self.present
        assert step is not None
        assert self.saved is not None
        if self._ends_alone() or (resumed.changed and not resumed.has_ended and not step.changed):
            with self._declared.on_device(), reading.alone():
                self._put_large(None if resumed.has_ended else resumed.changed)
                self._tail = Tail(self._declared)
            self._training.refresh_snapshot()
        now = self.read(self._declared.counters)
        ranks = [it["framework"]["values"] for it in self.saved["ranks"] if it]  # a shard has only some
        names = [
            name
            for name, it in resumed.counters.items()
            if resumed.size == exchange.size()
            and values.encode(it) != values.encode(now.get(name))
            and len({values.encode(own.get(name)) for own in ranks}) == 1  # the rescue has only that of its writer
        ]
        if names:
            self._put_values({name: resumed.counters[name] for name in names})
            self._declared.put_settings(resumed.settings)
        if resumed.values and (own := resumed.values[exchange.rank() % resumed.size]):
            self._put_values(own)
        return names

    def before_copy(self, module: Module) -> None:
        if self.saved is None or not self._training.is_replaying or self._has_named_copy:
            return
        if not self._weights.isdisjoint(map(id, module.parameters())):
            self._has_named_copy = True
            notices.name_early_copy(self.saved["step"])

    def _check_restored(self) -> None:
        """What an evaluation computes later is the same in each round, so only the first call compares."""
        if (restored := self._restored) is not None:
            self._restored = None
            notices.name_late_values(restored, self._own_values())

    def _compare_rates(self, before: Sequence[float], now: Sequence[float], when: str) -> None:
        resumed = self.resumed
        if resumed is not None and resumed.size == exchange.size() and notices.name_other_rate(before, now, when):
            resumed.rates = []  # one line is enough

    # ----------------------------------------------------------------------------------------------- the state

    def _own_values(self) -> dict[str, Any]:
        return self._declared.own_values(self.read(self._declared.read))

    def _put_values(self, saved: Mapping[str, Any]) -> None:
        if lost := self._declared.put(saved, with_loaders=False):
            launcher.log_on_rank_0(f"cannot restore {listed(sorted(f'state.{it}' for it in lost))}: the type differs")

    def _put_large(self, names: Container[str] | None = None) -> None:
        assert self.saved is not None
        saved = dict(self.saved)
        if names is not None:
            for kind in ("modules", "tensors"):
                saved[kind] = {name: it for name, it in saved[kind].items() if name in names}
        self._declared.lend()
        self._training.state.put_large(saved, is_last=False)
        self._declared.take_back()

    def rank_state(self) -> dict[str, Any]:
        if self.problem:
            raise Refused(self.problem)
        return self._batches.position() | {"values": self._declared.read()}

    def put_rank_state(self, state: dict[str, Any]) -> None:
        self._put_values(state["values"])

    def extra_state(self, loop_position: Step) -> dict[str, Any]:
        if loop_position is self.present and self._tail is not None and not self._tail.has_same_average():
            raise Refused("an average of the weights has changed since the optimizer's step")
        step, read = self._values or (None, list)
        return vars(loop_position) | {"values": read() if step is loop_position else None}

    def put_extra_state(self, extra: dict[str, Any]) -> Iterable[str]:
        return ()

    def kept_frozen(self) -> Iterable[Tensor]:
        return ()

    def stateful(self) -> Sequence[Any]:
        """Other schedulers are values of the state."""
        return () if self._declared.engine is None else deepspeed.stateful(self._declared.engine)
