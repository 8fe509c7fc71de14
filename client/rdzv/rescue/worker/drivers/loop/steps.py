"""Notice the forward passes and the updates of a hand-written loop, and what they leave behind for the next step."""

from __future__ import annotations

import os
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from rdzv.api import reporting
from rdzv.compat import torch_private
from rdzv.compat.loaded_torch import infers_shapes
from rdzv.rescue.frameworks.deepspeed import rescue as deepspeed
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.drivers.evaluations import Evaluations
from rdzv.rescue.worker.drivers.loop.declared import LAZY, DeclaredTraining
from rdzv.rescue.worker.drivers.loop.run import LoopRun
from rdzv.rescue.worker.guards import unseen_updates
from rdzv.rescue.worker.torch_hooks import TorchHooks, UpdateHooks, exchanged
from rdzv.state import finite, modules

T = TypeVar("T")

_PARAMETERS = itemgetter("params")


def _ignore(_: object) -> None:
    """Stand for a callback until the loop sets its own."""


class StepWatch:
    """Counts the steps of one rank, and tells its run when the weights are about to change."""

    def __init__(self, declared: DeclaredTraining, run: LoopRun) -> None:
        self.count = 0  # iterations with an update
        self.earlier_updates = 0  # before a checkpoint or a boundary
        self._calls: defaultdict[int, int] = defaultdict(int)  # since then, by the id of the optimizer
        self.is_in_body = False  # of an iteration of `rdzv.batches()`
        self.has_updated = self.has_used_model = self.has_seen_forward = False  # until the loop resets them
        self.is_open = False  # from `begin` until `close`
        self.numbers_steps = True
        self.is_followed = True  # False: the rescue is off, and steps are only reported to the launcher
        # At the last boundary: the gradients that no optimizer has used, by their weight.
        self.gradients: dict[str, Tensor] = {}
        self.buckets: dict[str, list[list[int]]] = {}  # of each DDP wrapper that has sorted them
        self.on_forward: Callable[[Any], None] = _ignore  # gets the inputs of a training's forward pass
        self.on_update: Callable[[bool], None] = _ignore  # before an update with False, and after it with True
        self._declared = declared
        self._run = run
        self._stack = ExitStack()
        self._forwards = TorchHooks(self._stack)  # in a gap, they are idle from a forward pass until the next update
        self._found: object = None  # the modules of the last `find_models`
        self._evaluated_at: int | None = None  # the count at the last `eval()`
        self._stepped: list[Any] = []  # optimizers, in this iteration
        self._is_forward_last = self._has_resumed = self._has_reported = False
        self._idle = unseen_updates.IdleIterations(partial(_look_at_weights, declared, run))
        self._weights = {*map(id, declared.model.parameters()), *map(id, declared.weights)}

    def begin(self) -> None:
        stack = self._stack
        self.is_open = True
        hooks = TorchHooks(stack)
        if (engine := self._declared.engine) is None:
            updates = hooks.around_updates(self._before_step, self._after_step)
            self._run.gap.at_open.append(partial(self._take_hooks_off, updates))
        else:
            deepspeed.around_updates(engine, stack, self._before_update, lambda: self._after_update(engine))
        hooks.before(Module, "train", self._before_mode)
        hooks.before(Module, "state_dict", self._note_use)
        if hasattr(safetensors := sys.modules.get("safetensors.torch"), "serialize_file"):
            hooks.before(safetensors, "serialize_file", self.note_save)
        hooks.before(torch.optim.Optimizer, "state_dict", self.note_save)
        self.find_models()
        self.evaluations = Evaluations(stack, self._declared.weights, lambda it: id(it) in self._models)
        self._run.gap.at_open.append(self.evaluations.take_hook_off)

    def close(self) -> None:
        self.is_open = False
        self._found = None
        self._stack.close()

    def find_models(self) -> None:
        """Look at the outermost modules that are trained. Call this when the state has got more objects."""
        if (found := self._run.state.of_kind(Module)) is self._found:
            return
        self._found = found
        if any(map(torch_private.is_lazy, found.values())):
            self._run.problem = LAZY
        inner = {
            id(child) for it in found.values() if type(it).forward is not Module.forward for child in it.children()
        }
        inner |= {id(part) for it in found.values() if id(it) in inner for part in it.children()}
        outer = [it for it in found.values() if id(it) not in inner and self._trains(it.parameters())]
        self._models = set(map(id, (*outer, *self._declared.model.children())))
        wrappers = ((name, it) for name, it in found.items() if isinstance(it, DistributedDataParallel))
        # The sum of two gradients does not depend on their order.
        self._wrappers = {name: it for name, it in wrappers if it.process_group.size() > 2}
        for it in outer:
            self._forwards.before(type(it), "__call__", self._before_forward)

    def note_save(self, /, *_: object, **__: object) -> None:
        """The script writes a checkpoint, and no resume should go back behind that."""
        self._run.save_soon(is_on_all_ranks=not self.is_in_body)

    @property
    def updates(self) -> int:
        """The calls of the busiest optimizer, as `DeclaredTraining.counted_updates` would find them in a checkpoint."""
        return self.earlier_updates + max(self._calls.values(), default=0)

    def present(self) -> int:
        """Return the number of the step in progress."""
        return self.count + (not self._stepped)

    @property
    def has_stepped(self) -> bool:
        """Whether the present iteration has made an update."""
        return bool(self._stepped)

    def begin_body(self) -> None:
        if self._has_reported and not self._stepped:  # a batch without an update is progress too
            reporting.report_step(None)
        if self.is_followed and not self._stepped:
            self._idle.note_iteration()
        self.is_in_body = True
        self._stepped = []
        self._forwards.is_idle = False
        if self.evaluations.needs_iterations:
            self.evaluations.next_iteration()

    def end_pass(self) -> None:
        self._forwards.is_idle = False
        self.is_in_body = False
        if self.is_open:
            self.evaluations.begin()

    def reported(self, batches: Iterable[T]) -> Iterator[T]:
        """Yield the batches of a pass that no rescue follows."""
        try:
            for it in batches:
                self.begin_body()
                yield it
        finally:
            self.end_pass()

    def read_gradients(self) -> None:
        """An optimizer may collect gradients over several updates of another one, or make its step before the backward
        pass."""
        optimizers = self._run.state.optimizers
        names = self._run.state.graph.names
        self.gradients.clear()
        if self._declared.engine is None and (optimizers[1:] or self._is_forward_last):
            used = set() if self._is_forward_last else set(map(id, modules.optimized(self._stepped)))
            left = (it for it in modules.optimized(optimizers) if id(it) not in used and it.grad is not None)
            self.gradients |= {names[id(it)]: it.grad.detach() for it in left if id(it) in names}
            self._run.state.large.stage(f"gradients^.{name}*" for name in self.gradients)

    def read_buckets(self) -> dict[str, list[list[int]]]:
        for name, it in self._wrappers.items():
            if name not in self.buckets and torch_private.has_sorted_buckets(it):
                self.buckets = self.buckets | {name: torch_private.bucket_layout(it)}
        return self.buckets

    def put_back(self, buckets: dict[str, list[list[int]]]) -> None:
        """Give the model the restored `gradients`, and DDP its buckets, on which the rounding of its sums depends."""
        self.buckets = buckets
        self._has_resumed = True
        for name in sorted(buckets.keys() & self._wrappers.keys()):
            torch_private.put_bucket_layout(self._wrappers[name], buckets[name])
        for name, it in self.gradients.items():
            self._run.state.graph.named[name].grad = it

    def _trains(self, weights: Any) -> bool:
        return not self._weights.isdisjoint(map(id, weights))

    def _updates_model(self, optimizer: Any) -> bool:
        return self._trains(chain.from_iterable(map(_PARAMETERS, optimizer.param_groups)))

    def _note_use(self, module: Module, /, *_: object, **__: object) -> None:
        self.has_used_model |= id(module) in self._models

    def _before_mode(self, module: Module, mode: bool = True) -> None:
        if self.is_in_body and id(module) in self._models and module.training and not mode:
            self._run.release_weights()
            self._run.check.note_pause()
            is_of_each_step = self._evaluated_at is not None and self.count - self._evaluated_at <= 1  # as for a metric
            self._evaluated_at = self.count
            if not is_of_each_step:
                self._run.save_soon(is_on_all_ranks=False)

    def _before_forward(self, module: Module, /, *args: Any, **named: Any) -> None:
        if id(module) not in self._models or not self.is_followed:
            return
        self.has_used_model = True
        if meter.present.is_resting:
            if self.is_in_body and module.training and torch.is_grad_enabled():
                run = self._run
                if run.skipped_step is not None and run.gap.is_open:
                    run.count_step(run.skipped_step)
                    run.skipped_step = None
                elif run.skipped_step is not None:
                    run.submit()
                self.has_seen_forward = self._is_forward_last = self._forwards.is_idle = True
            return
        if finite.is_capturing():  # the update submits the boundary instead
            return
        wrapper = getattr(module, torch_private.COMPILED, module)
        if self._has_resumed and isinstance(wrapper, DistributedDataParallel):
            _sort_before_evaluation(wrapper)
        if self.is_in_body and torch.is_grad_enabled() and module.training and not infers_shapes():
            if wrapper in self._wrappers.values():
                torch_private.sort_buckets(wrapper)  # as this very call would
            with self._declared.on_device():
                self.on_forward((args, named))
            self.has_seen_forward = self._is_forward_last = True

    def _take_hooks_off(self, updates: UpdateHooks, stack: ExitStack) -> None:
        """No copy waits for an update in a gap, so one hook after it is enough."""
        run = self._run
        usual = self._stepped[0] if self._stepped else None
        thread = os.getpid(), threading.get_ident()

        def after_step(optimizer: Any, *_: object) -> None:
            if thread != (os.getpid(), threading.get_ident()):
                return
            if optimizer is not usual or self._stepped or not self.is_in_body or run.skipped_step is not None:
                self._before_step(optimizer)
                self._after_step(optimizer)
                return
            self.count += 1
            self._calls[id(optimizer)] += 1
            self.has_updated = True
            self._is_forward_last = self._forwards.is_idle = False
            self._stepped.append(optimizer)
            run.gap.steps += 1
            if self._idle.count:
                self._idle.note_update()
            reporting.report_step(self.count if self.numbers_steps else None)

        stack.enter_context(exchanged(updates.before))
        stack.enter_context(exchanged(updates.after, torch.compiler.disable(after_step)))

    def _before_step(self, optimizer: Any) -> None:
        is_known = id(modules.innermost(optimizer)) in self._run.state.graph.names
        if self._updates_model(optimizer):
            if not is_known and self.is_in_body:
                self._run.problem = "an optimizer that is not in its rdzv.State changes its model"
            self._before_update()
        elif is_known:
            self._run.release_weights(is_update=True)

    def _after_step(self, optimizer: Any) -> None:
        if self._updates_model(optimizer):
            self._after_update(optimizer)

    def _before_update(self) -> None:
        if self.is_followed and meter.present.is_resting:
            self._run.before_update()
        elif self.is_followed and not finite.is_capturing():
            with self._declared.on_device():
                if self.is_in_body:
                    self.on_update(False)
                self._run.before_update()

    def _after_update(self, optimizer: Any) -> None:
        self._calls[id(optimizer)] += optimizer not in self._stepped or self._is_forward_last
        self._is_forward_last = self._forwards.is_idle = False
        self._idle.note_update()
        if self.is_in_body and not self._stepped:
            self.count = self.count + 1
            self.has_updated = True
            self._has_reported = True
            meter.present.note_update()
            reporting.report_step(self.count if self.numbers_steps else None)
        elif self._has_reported:
            reporting.report_step(None)
        if self.is_in_body:
            self._stepped.append(optimizer)
            if self.is_followed and not (meter.present.is_resting or finite.is_capturing()):
                self.on_update(True)


def _look_at_weights(declared: DeclaredTraining, run: LoopRun) -> str:
    """Return their fingerprint. A script that skips each batch with a bad loss would never reach the next check."""
    run.check_weights()
    return declared.fingerprint()


def _sort_before_evaluation(wrapper: DistributedDataParallel) -> None:
    """DDP sorts its buckets in the second step of each round, with a collective before its broadcast of the buffers. A
    rank that evaluates alone in that step would begin with the broadcast."""
    is_due = not (torch.is_grad_enabled() or torch_private.has_sorted_buckets(wrapper))
    if is_due and wrapper.will_sync_module_buffers():
        with torch.inference_mode(False):
            torch_private.sort_buckets(wrapper)
