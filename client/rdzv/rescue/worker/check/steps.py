"""Record a few numbers of each step, and compare those of the steps that a resume repeats.

Batches must be equal with any kernels. If an input, a loss or the gradients differ only by rounding, the kernels are
nondeterministic, and the next step has other weights. No step waits for a GPU, except a repeated one.
"""

from __future__ import annotations

import math
import os
import random
import threading
import zlib
from array import array
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import cycle
from operator import mul
from typing import Any

import torch
from torch import Tensor

from rdzv.api import worker
from rdzv.compat.loaded_torch import infers_shapes
from rdzv.rehearsal.sketches import Sketch, is_same, rounding_gap
from rdzv.rescue.observer import spelled
from rdzv.rescue.worker import launcher_link, messages
from rdzv.rescue.worker.check import records
from rdzv.rescue.worker.check.carried import Changes
from rdzv.rescue.worker.check.differences import Difference, Part
from rdzv.rescue.worker.check.records import StepRecord
from rdzv.rescue.worker.data import batch_marks
from rdzv.rescue.worker.torch_hooks import TorchHooks
from rdzv.state import accelerators, clock, exchange, finite, shards, tensors
from rendezvousd.common.text import listed

BATCH, INPUT, LOSS, SETTINGS, GRADIENTS = "batch", "input", "loss", "settings", "gradients"
TENSORS = "carried tensors"
EACH_MAX = 4  # of a kind in one step, such as the losses of its micro-batches
NUMBERS = 8  # of a sketch
LEAST_LOSS = 0.01  # rounding is measured against this, because the loss of a policy may be 0
_SIGNS = random.Random(0).choices((-1, 1), k=251)  # a prime, so that they match the width of no row


class StepCheck:
    """Records each step of one rank, and compares the steps that a resume repeats.

    Follows one training of one rank. It makes no collective. Any thread may call `flush`.
    """

    def __init__(self, on_difference: Callable[[Difference], None]) -> None:
        """`on_difference` gets the first one."""
        self._on_difference, self._stack, self._lock = on_difference, ExitStack(), threading.RLock()
        self._hooks = TorchHooks(self._stack)
        self._fd = records.of_this_worker()
        self._record: StepRecord | None = None  # of the present step
        self._first = StepRecord(training="", rounds=[], rank=0, size=0, step=0)  # until `begin`
        self._counts = Counter[str]()
        self._skipped = 0  # see `records.write`
        self._pending: deque[tuple[int, Any, Callable[[], None]]] = deque()  # with the step and a GPU's event
        self._earlier: dict[int, dict[str, Sketch]] = {}  # by step: what is left to compare
        self._compared: dict[int, list[str]] = {}
        self._is_rounded = False
        self._earlier_changes: dict[int, dict[str, Any]] = {}  # by step

    def begin(self, training: str, earlier: Sequence[StepRecord], resumed_from: str, *, is_retry: bool) -> None:
        """`earlier`: the records of the steps that this round repeats. `resumed_from`: the uid of a round.
        `is_retry`: an update was refused, so a loss or gradients that were not finite are not compared."""
        rounds = [os.environ[worker.ROUND_UID], resumed_from]
        # Lightning makes its process group only after this object.
        self._first = replace(self._first, training=training, rounds=rounds, rank=exchange.rank(), size=exchange.size())
        self._earlier_changes = {record.step: record.changes for record in earlier}
        self._earlier = {it.step: found for it in earlier if (found := _expected(it, is_retry=is_retry))}
        self._hooks.before(torch.autograd, "backward", self._before_backward)
        self._hooks.before(torch.optim.Optimizer, "state_dict", self.note_pause)

    def begin_step(self, step: int) -> None:
        """Record all that follows as a part of this step. A second call for it begins again."""
        self.flush()
        if self._earlier and step > max(self._earlier):
            self._conclude()
        self._counts.clear()
        self._hooks.is_idle = False
        if step == self._first.step:
            self._first.paused_in = min(self._first.paused_in, step - 1)
        elif self._first.step and step > self._first.step + 1:
            self._pending.clear()
            self._skipped += step - self._first.step - 1
        self._first.step = step
        self._record = None if self._fd is None else replace(self._first, values={})

    def skip_step(self) -> None:
        """Record nothing until the next `begin_step`."""
        self._record = None
        self._hooks.is_idle = True
        if self._pending:
            self.flush()

    def note_batch(self, batch: Any, kind: str = BATCH) -> Any:
        if self._wants(kind, 1 if kind == INPUT else EACH_MAX):
            found = batch_marks.sample_of(batch, only_tensors=True)
            self._note_tensors(kind, found, _of_elements)
        return batch

    def expects_batch(self, step: int) -> bool:
        return f"{BATCH}#1" in self._earlier.get(step, {})

    def note_early_end(self) -> None:
        """Call this if the data has ended where the resumed step had a batch."""
        if self._earlier:
            self._reject(min(self._earlier), Part.BATCH, "has got no batch, because its epoch has ended")

    def note_changes(self, changes: Changes | None, *, is_replay: bool = False, is_exact: bool = True) -> None:
        """Record what the step has changed in the carried tensors.

        A trainer calls this after the hooks of an update, which belong to the record of its next step.
        `is_replay`: those hooks have run on their own results. `is_exact`: a repeated update has the same bits.
        """
        if changes is None or (record := self._record) is None:
            return

        def deliver() -> None:
            assert self._fd is not None
            record.changes = changes.stored()
            records.write_changes(self._fd, record, self._skipped)
            if self._earlier.get(record.step, {}).pop(TENSORS, None) is not None:
                self._compare_changes(record.step, changes, is_replay=is_replay, is_exact=is_exact)

        self._pending.append((record.step, changes.record_event(), deliver))
        self.flush()

    def note_update(self, optimizers: Iterable[Any]) -> None:
        if self._record is not None and not self._record.has_updated:
            groups = (group for it in optimizers for group in getattr(it, "param_groups", ()))
            pairs = ((key, at) for group in groups for key in group if key != "params" for at in _floats_in(group[key]))
            text = repr(found := sorted(pairs))
            rate = next((f"lr={it}" for key, it in found if key == "lr"), "")
            self._record.has_updated = True
            self._note(SETTINGS, None, lambda: Sketch("other", f"{rate} {zlib.crc32(text.encode())}"))

    def note_gradients(self, norms: finite.Norms) -> None:
        if self._wants(GRADIENTS, EACH_MAX):
            self._note(GRADIENTS, norms, lambda: _folded(norms.values()))

    def note_pause(self, *_: object, ends_step: bool = False, more: int = 0, **__: object) -> None:
        """No resume should repeat the present step for the sake of its check, nor this many `more`."""
        if self._record is not None and self._fd is not None and self._record.paused_in < self._record.step + more:
            self._first.paused_in = self._record.paused_in = self._record.step + more
            records.write(self._fd, self._record, self._skipped)
        self._record = None if ends_step else self._record

    @property
    def is_flushed(self) -> bool:
        return not self._pending

    def flush(self) -> None:
        """Write and compare the values that a GPU has delivered."""
        with self._lock:
            while self._pending and self._fd is not None:
                step, event, deliver = self._pending[0]
                if event is not None and not event.query():
                    if step not in self._earlier:
                        return
                    with clock.waiting():
                        event.synchronize()
                self._pending.popleft()
                deliver()

    def forget(self) -> None:
        """No step is repeated after all."""
        self._earlier = {}

    def close(self) -> None:
        self._stack.close()
        self._pending.clear()
        self._record = None
        if self._earlier and self._compared:
            self._conclude()

    def _wants(self, kind: str, at_most: int) -> bool:
        return self._record is not None and self._counts[kind] < at_most and not finite.is_capturing()

    def _before_backward(self, *args: Any, **named: Any) -> None:
        if self._wants(LOSS, EACH_MAX) and not (self._earlier and infers_shapes()):
            found = map(shards.local_of, tensors.leaves(args[0] if args else named.get("tensors")))
            found = map(tensors.without_subclass, found)
            if losses := [it.detach().clone() for it in found if tensors.is_readable(it) and it.numel() == 1]:
                self._note_tensors(LOSS, losses[:1], lambda it: _folded([it[0].real.item()], LEAST_LOSS))

    def _note_tensors(self, kind: str, found: list[Tensor], read: Callable[[list[Tensor]], Sketch]) -> None:
        gpu = next((it.device for it in found if it.is_cuda), None)
        found = [it.to("cpu", non_blocking=it.device == gpu) for it in found]
        if found:
            self._note(kind, gpu and torch.cuda.current_stream(gpu).record_event(), partial(read, found))

    def _note(self, kind: str, event: Any, read: Callable[[], Sketch]) -> None:
        assert self._record is not None
        self._counts[kind] += 1
        deliver = partial(self._deliver, self._record, f"{kind}#{self._counts[kind]}", read)
        self._pending.append((self._record.step, event, deliver))
        self.flush()

    def _deliver(self, record: StepRecord, name: str, read: Callable[[], Sketch]) -> None:
        assert self._fd is not None
        found = read()
        record.values[name] = list(found)
        records.write(self._fd, record, self._skipped)
        self._compare(record.step, name, found)

    def _compare(self, step: int, name: str, now: Sketch) -> None:
        if (then := self._earlier.get(step, {}).pop(name, None)) is None:
            return
        kind, _, number = name.partition("#")
        if kind != BATCH and not is_same(then, now):
            is_later = self._is_rounded and step > min(self._compared)
            kernels = "gpu" if accelerators.uses_gpu() else accelerators.kernels()
            if is_later or rounding_gap({name: then}, {name: now}, kernels) is not None:
                self._is_rounded, now = True, then
        if is_same(then, now):
            self._accept(step, kind)
        else:
            # A loop that loads its data in its body has no batch, and the model's input stands for that.
            is_of_data = kind == BATCH or (kind == INPUT and BATCH not in self._compared.get(step, ()))
            part = Part.BATCH if is_of_data else Part.COMPUTATION
            self._reject(step, part, _difference(kind, int(number), then, now))

    def _compare_changes(self, step: int, changes: Changes, *, is_replay: bool, is_exact: bool) -> None:
        earlier = self._earlier_changes[step]
        has_same_inputs = not (is_replay or self._is_rounded)
        is_exact = is_exact and has_same_inputs and not accelerators.uses_gpu()
        if names := changes.frozen(earlier, is_exact=is_exact, is_replay=is_replay):
            self._reject(step - 1 if is_replay else step, Part.STATE, f"no longer changes {_some_of(names)}")
        elif has_same_inputs and (names := changes.with_other_values(earlier, "cpu" if is_exact else "gpu")):
            self._reject(step, Part.STATE, f"leaves other values in {_some_of(names)}")
        else:
            self._accept(step, TENSORS)

    def _reject(self, step: int, part: Part, finding: str) -> None:
        self._earlier = {}
        self._compared = {}
        launcher_link.send(messages.Checked(-1))
        detail = f"step {step} on rank {exchange.rank()} {finding}"
        self._on_difference(Difference(part, detail))

    def _accept(self, step: int, kind: str) -> None:
        self._compared.setdefault(step, []).append(kind)
        if not self._earlier[max(self._earlier)]:
            self._conclude()

    def _conclude(self) -> None:
        steps, kinds = sorted(self._compared), list(dict.fromkeys(it for at in self._compared.values() for it in at))
        self._earlier, self._compared = {}, {}
        if not steps:
            launcher_link.not_checked("the repeated step had not begun")
            return
        which = f"step {steps[0]} is" if len(steps) == 1 else f"steps {steps[0]} and {steps[-1]} are"
        parts = "" if GRADIENTS in kinds else f" (compared: {', '.join(kinds)})"
        rounded = ", within rounding" * self._is_rounded
        launcher_link.send(
            messages.Checked(len(kinds) + len(steps), f"{which} the same as before the failure{rounded}{parts}")
        )


def _expected(record: StepRecord, *, is_retry: bool) -> dict[str, Sketch]:
    found = {name: Sketch(*it) for name, it in record.values.items()}
    if record.changes:
        found[TENSORS] = Sketch("other", "")  # `note_changes` compares them
    results = [name for name in found if is_retry and name.startswith((LOSS, GRADIENTS))]
    faulty = [name for name in results if not all(map(math.isfinite, found[name].numbers))]
    if faulty:
        found.pop(TENSORS, None)
    return {name: it for name, it in found.items() if name not in faulty}


def _some_of(names: list[str]) -> str:
    return listed(list(map(spelled, names)), 3)


def _floats_in(value: Any) -> list[float]:
    found = value if type(value) in (tuple, list) else [value]  # a sharded checkpoint turns `betas` into a list
    return [float(it) for it in found if isinstance(it, float) or (type(it) is Tensor and it.is_cpu and not it.ndim)]


def _of_elements(found: list[Tensor]) -> Sketch:
    """The signs are irregular. Otherwise a shift of all rows could cancel, and would pass as rounding."""
    cells = list(map(mul, cycle(_SIGNS), (it for tensor in found for it in tensor.real.flatten().tolist())))
    sums = (sum(cells[at::NUMBERS]) for at in range(NUMBERS))
    return Sketch("tensor", str(zlib.crc32(batch_marks.bytes_of(found))), tuple(sums))


def _folded(found: list[float], *more: float) -> Sketch:
    sums = [sum(found[at::NUMBERS]) for at in range(min(NUMBERS, len(found)))]
    return Sketch("float", repr(found[0] if len(found) == 1 else zlib.crc32(array("d", found))), (*sums, *more))


def _difference(kind: str, number: int, then: Sketch, now: Sketch) -> str:
    if kind in (BATCH, INPUT):
        return f"has another {kind} than before"
    old, new = (it.check.partition(" ")[0] for it in (then, now))
    shown = f" ({new}, not {old})" if kind != GRADIENTS and old != new else ""
    return f"has {'another' if kind == LOSS else 'other'} {kind}{f' in pass {number}' * (number > 1)}{shown}"
