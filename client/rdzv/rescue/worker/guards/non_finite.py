"""Refuse an update whose gradients are not finite, and report the speed of the device.

It hooks into the optimizers themselves, after all hooks of the script. So it never sees an update that a GradScaler,
DeepSpeed or the script skips, or gradients that they repair. It makes no collective: each worker reports to its
launcher, and rendezvousd.core.failures.bad_numbers decides. rdzv.rescue.worker.guards.divergence guards the retry.
"""

from __future__ import annotations

import itertools
import os
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.nn import Module
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from rdzv.compat import frames, torch_private
from rdzv.page import mine
from rdzv.page.layout import BadNumbers, Word
from rdzv.rescue.worker import launcher_link, messages
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.guards import divergence, replicas
from rdzv.rescue.worker.guards.late_checks import LateChecks
from rdzv.rescue.worker.guards.own_gradients import OwnGradients
from rdzv.rescue.worker.guards.speed_probe import SpeedProbe
from rdzv.rescue.worker.guards.unchecked import UncheckedUpdates
from rdzv.rescue.worker.stores.store import Store
from rdzv.rescue.worker.torch_hooks import TorchHooks, exchanged
from rdzv.state import finite, modules, updates
from rendezvousd.common.alert_kinds import SCALER
from rendezvousd.common.model import LIBRARIES

EARLY_UPDATES = 4  # of a round, which are checked more closely
SCALED_STEPS = 32  # between two looks at the scale of a GradScaler, which wait for the GPU
SCALE_MIN = 2.0**-14  # 30 skipped updates in a row lead there from torch's first scale
# Their optimizers apply any gradient. Another `step` may skip or repair bad ones, so its result is checked instead.
_APPLY_ALL = ("torch", "transformers", "deepspeed", "bitsandbytes", "apex", "timm", "torchao", "transformer_engine")
UNCHECKED = "the steps since the last snapshot have left weights that are not finite"

_halting = threading.Lock()


@dataclass(frozen=True, kw_only=True)
class Guarded:
    """What a NonFiniteGuard needs of its training."""

    model: Module | None  # the optimizers of its weights are followed; None: all optimizers
    optimizers: Iterable[object] = ()  # so are these, which may have copies of the weights
    is_checked: bool = False  # its framework skips bad updates, so a second check would only wait for the GPU
    step: Callable[[], int | None]  # the number of the step in progress; None: it is replayed
    batch: Callable[[], str] = str  # of that step, for people
    finished: Callable[[], int] = int  # the number of the last step with an update
    store: Callable[[], Store | None]
    writes: replicas.Writes | None = None  # follows the updates
    on_gradients: Callable[[finite.Norms], object] = id  # before each update whose gradients are checked
    weights: Callable[[], list[torch.Tensor]] = list  # this rank's part of the trained ones
    is_after_gap: bool = False  # the round resumes from a step that unchecked ones have followed


class NonFiniteGuard:
    """Checks the gradients before each optimizer step, and halts the worker if they are not finite.

    Follows one training until `close`. All calls belong to the training thread.
    """

    def __init__(self, guarded: Guarded) -> None:
        self._guarded, self._stack = guarded, ExitStack()
        self._own = OwnGradients(guarded.model, guarded.step)
        self._stack.callback(self._own.close)
        self._rank = int(os.environ.get("RANK", "0"))
        self._is_followed: weakref.WeakKeyDictionary[Optimizer, bool] = weakref.WeakKeyDictionary()
        self._early: dict[Optimizer, tuple[object, finite.Norms]] = {}  # with the stamps of their gradients
        self._late, self._divergence = LateChecks(self._stack), divergence.of_process
        self._divergence.trainings += 1
        self._stack.callback(self._divergence.leave_training)
        self._writes = guarded.writes if int(os.environ.get("WORLD_SIZE", "1")) > 2 else None  # two have no majority
        if self._writes is not None:
            self._stack.callback(self._writes.close)
        self._updates = 0
        self._is_resting = False  # the present step is not saved, so only its result is checked, and later
        self._before_all: RemovableHandle | None = None  # None: nothing is checked
        self._before_updates: list[RemovableHandle] = []  # of the followed optimizers
        self._taken_off: ExitStack | None = None  # those hooks, and that of `_own`
        self._unchecked: UncheckedUpdates | None = None
        self._has_skipped = False  # the check of the present update
        self._last: int | None = None  # the last step in which an optimizer has begun
        self._is_doubtful = False  # the present optimizer has got bad gradients, and may cope with them
        self._probe: SpeedProbe | None = None
        page = mine.page()
        self.retries = page is not None and page.words[Word.BAD_NUMBERS] == BadNumbers.RETRY
        if page is not None and page.words[Word.BAD_NUMBERS]:
            self._words = page.words
            hook = torch.compiler.disable(self.follow)
            self._before_all = self._stack.enter_context(register_optimizer_step_pre_hook(hook))
            TorchHooks(self._stack).before(torch.amp.GradScaler, "step", partial(_check_scale, itertools.count(1)))
        if self.retries:
            self._own.watch(all_weights=True, is_first=True)

    @property
    def needs_each_step(self) -> bool:
        """Whether this round retries a refused update, or its script deals with bad gradients by itself."""
        return self.retries and (bool(self._words[Word.IS_RETRY]) or self._is_script_in_charge())

    def settle(self) -> None:
        """Return only if the unsaved steps have left finite weights. Call this before a step is saved."""
        if self._unchecked is not None and self._unchecked in self._late.open:
            self._late.settle()

    def set_resting(self, is_resting: bool) -> None:
        """Begin or end the steps whose gradients are not checked."""
        self._is_resting = is_resting
        if not is_resting and self._taken_off is not None:
            self._taken_off.close()
            self._taken_off = None

    def take_hook_off(self, stack: ExitStack) -> None:
        """Until the stack closes, the caller must `follow` each optimizer before its step."""
        if self._before_all is not None:
            stack.enter_context(exchanged(self._before_all))

    def look_ahead(self) -> None:
        """Call this before a wait for the GPU that precedes an update. The check then needs no wait of its own."""
        if self.retries and torch.cuda.is_initialized() and not finite.is_capturing():
            found = ((it, _gradients(it)) for it, is_followed in self._is_followed.items() if is_followed)
            self._early = {of: (_stamps(it), finite.Norms(it)) for of, it in found if finite.are_on_gpus(it)}

    def close(self) -> None:
        self._early = {}
        self.set_resting(False)
        self._stack.close()
        self._unchecked = None

    def follow(self, optimizer: Optimizer, *_: object) -> None:
        """Add the hooks at the first step of an optimizer, so that they come after those of the script."""
        if self._before_all is None or optimizer in self._is_followed:
            return
        self._is_followed[optimizer] = False
        model, weights = self._guarded.model, modules.optimized([optimizer])
        is_ours = model is None or not set(map(id, weights)).isdisjoint(map(id, model.parameters()))
        if weights and (is_ours or optimizer in map(modules.innermost, self._guarded.optimizers)):
            self._is_followed[optimizer] = True
            self._probe = self._probe or SpeedProbe(self._words, weights[0].device)
            before = optimizer.register_step_pre_hook(torch.compiler.disable(self._before))
            self._before_updates.append(self._stack.enter_context(before))
            self._stack.callback(optimizer.register_step_post_hook(torch.compiler.disable(self._after)).remove)

    def _before(self, optimizer: Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> updates.Arguments | None:
        self._has_skipped = self._is_resting and self._may_skip()
        if self._has_skipped:
            if self._unchecked is None and self.retries:
                self._unchecked = UncheckedUpdates(self._guarded.weights)
            self._last = self._guarded.step()
            if self._last is not None and self._last > self._words[Word.REFUSED]:
                self._take_off()
            return None
        return updates.before_step(partial(self._check, optimizer, options), optimizer, args, options)

    def _may_skip(self) -> bool:
        is_refused = self._guarded.step() == self._words[Word.REFUSED]
        return self._updates >= EARLY_UPDATES and not (is_refused or self.needs_each_step)

    def _take_off(self) -> None:
        """All further updates of this rest are skipped too, and only `_after` sees them."""
        self._taken_off = self._taken_off or ExitStack()  # a further optimizer may have begun
        for handle in self._before_updates:
            self._taken_off.enter_context(exchanged(handle))
        if self.retries and not torch_private.has_compiled_backward():  # it would be compiled again
            self._own.close()
            self._taken_off.callback(self._own.watch, all_weights=False)

    def _check_later(self, unchecked: UncheckedUpdates) -> None:
        if not self._guarded.is_checked:
            self._late.add(unchecked, self._refuse_unchecked)
            if (store := self._guarded.store()) is not None:
                store.at_break = self._late.settle

    def _refuse_unchecked(self) -> None:
        """A step after the fault, the gradients of all ranks are bad. So only the retry can find its origin."""
        _halt(self._rank, self._guarded.finished(), "", lambda: False, UNCHECKED, self._guarded.store())

    @meter.metered
    def _check(self, optimizer: Optimizer, options: dict[str, Any]) -> None:
        step, self._is_doubtful = self._guarded.step(), False
        if finite.is_capturing():
            return
        # A GradScaler lets a fused optimizer skip the update itself. Those of Apex get the scaler as an argument.
        is_scaled = getattr(optimizer, "found_inf", None) is not None or options.get("grad_scaler") is not None
        is_first = step is None or step != self._last
        if is_first:
            self._late.settle()
        if self._writes is not None:
            self._writes.before_update(optimizer)
        if step is not None and self.retries and not (is_scaled or self._guarded.is_checked):
            self._check_gradients(optimizer, step)
        if is_first:
            self._last, self._updates = step, self._updates + 1
            if self.retries and self._updates in (1, EARLY_UPDATES):
                self._own.watch(all_weights=self._updates == 1)
            if step is not None and (self._updates == EARLY_UPDATES or replicas.is_due(step)):
                self._report_step(step)

    def _check_gradients(self, optimizer: Optimizer, step: int) -> None:
        found, store = _gradients(optimizer), self._guarded.store()
        stamps, early = self._early.pop(optimizer, (None, None))
        applies_all = type(optimizer).step.__module__.partition(".")[0] in _APPLY_ALL
        # A retry is among the early updates. NaN weights could make it fail in another way before the result is read.
        may_be_late = applies_all and self._updates >= EARLY_UPDATES and finite.are_on_gpus(found)
        may_be_late &= not self._leaves_to_script(step)
        is_ready = early is not None and stamps == _stamps(found)
        norms = early if early is not None and is_ready else finite.Norms(found)
        if not is_ready and may_be_late and store is not None and store.is_copying and store.is_armed:
            store.before_copy = self._late.settle
            self._late.add(norms, partial(self._halt_at(step), store))
        else:
            self._is_doubtful = not norms.is_finite()
        if not self._is_doubtful:
            self._guarded.on_gradients(norms)
        if self._is_doubtful and applies_all:
            self.refuse(step, _weights(optimizer), is_untouched=step != self._last)

    def _after(self, optimizer: Optimizer, *_: object) -> None:
        if not self._has_skipped:
            self._after_checked(optimizer)
        else:
            if self._writes is not None:
                self._writes.skipped[id(optimizer)] += 1
            if self._unchecked is not None and self._unchecked not in self._late.open:
                self._check_later(self._unchecked)
        if self._probe is not None and time.monotonic() >= self._probe.due_at and not finite.is_capturing():
            self._probe.after_update()

    @meter.metered
    def _after_checked(self, optimizer: Optimizer) -> None:
        if self._is_doubtful and self._last is not None and not finite.are_finite(_weights(optimizer)):
            self.refuse(self._last, _weights(optimizer), is_untouched=False)
        elif self.retries and not self._is_doubtful and not finite.is_capturing():
            self._divergence.note_good_update()
            self._mark_store()
            if self._last is not None and self._last - self._words[Word.REFUSED] in (0, 1):
                self._words[Word.IS_RETRY] = 0
        if self._writes is not None and self._guarded.step() is not None:  # a rescue overwrites a replayed step
            self._writes.after_update(optimizer, _weights(optimizer))

    def _report_step(self, step: int) -> None:
        """Show the daemon that a retry has passed its step, unless the checksums of a ReplicaVote do."""
        if (store := self._guarded.store()) is None or not store.is_armed:
            replicas.report_step(step, self._rank)

    def refuse(self, step: int, weights: Iterable[torch.Tensor], *, is_untouched: bool) -> None:
        """Returns only if the script may deal with these weights. `is_untouched`: the step has changed none yet, so the
        one before can be rescued."""
        own = [it for it in frames.summaries() if not any(path in it.filename for path in LIBRARIES)]
        halt = self._halt_at(step, "".join(traceback.format_list(own[-launcher_link.FRAMES :])))
        if self._leaves_to_script(step):
            self._divergence.note_bad_update(step, weights, partial(halt, None))
            self._mark_store()
            self._words[Word.IS_RETRY] = 0
            return
        if (store := self._guarded.store()) is not None and is_untouched:
            store.guard.finish_step()
        halt(store)

    def _leaves_to_script(self, step: int) -> bool:
        refused = self._words[Word.REFUSED]
        # A check after unsaved steps may have named a later step than that of the fault.
        is_retried = self._guarded.is_after_gap and self._words[Word.IS_RETRY] and step < refused
        return bool(step == refused or is_retried or self._is_script_in_charge())

    def _is_script_in_charge(self) -> bool:
        return self._divergence.is_expected or self._divergence.halt is not None

    def _mark_store(self) -> None:
        if (store := self._guarded.store()) is not None:
            store.note_spoiled(self._divergence.halt is not None)

    def _halt_at(self, step: int, place: str = "") -> Callable[[Store | None], None]:
        sums = self._own.sums()
        text = f"{place}step {step} has gradients that are not finite"

        def is_own() -> bool:
            return os.environ.get("WORLD_SIZE") == "1" or not finite.are_finite(sums)

        return partial(_halt, self._rank, step, self._guarded.batch(), is_own, text)


def is_retry() -> bool:
    """Return whether this round has yet to repeat the step of a refused update."""
    return (page := mine.page()) is not None and bool(page.words[Word.IS_RETRY])


def _halt(rank: int, step: int, batch: str, is_own: Callable[[], bool], text: str, store: Store | None) -> None:
    """Never returns. An exception could be caught, or make the script save or skip something."""
    with _halting:  # two threads may read a late check
        is_origin = is_own()
        launcher_link.send(messages.RefusedUpdate(rank=rank, step=step, is_origin=is_origin, batch=batch, line=text))
        if store is not None:
            store.arrive()
        threading.Event().wait()


def _check_scale(calls: Iterator[int], scaler: Any, /, *_: object, **__: object) -> None:
    if next(calls) % SCALED_STEPS == 0 and not finite.is_capturing() and scaler.get_scale() < SCALE_MIN:
        text = "a GradScaler skips update after update, because the gradients are not finite at any scale"
        launcher_link.alert(SCALER, f"{text}; check the data and the loss")


def _weights(optimizer: Optimizer) -> list[torch.Tensor]:
    return [it for it in modules.optimized([optimizer]) if it.requires_grad]


def _stamps(given: list[torch.Tensor]) -> object:
    return list(map(id, given)), torch_private.versions(given)


def _gradients(optimizer: Optimizer) -> list[torch.Tensor]:
    return [found for group in optimizer.param_groups for it in group["params"] if (found := it.grad) is not None]
