"""The iterators of `rdzv.epochs()` and `rdzv.batches()` under `--rescue`. The outermost one is a training."""

from __future__ import annotations

import os
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import chain, count, islice
from types import FrameType
from typing import Any

from torch.utils.data import DataLoader

from rdzv.compat import frames, heap
from rdzv.compat.swallowed import suppress
from rdzv.rescue.observer import outer_counters
from rdzv.rescue.storage.core.recognition import COUNTER
from rdzv.rescue.worker import launcher_link, resuming, start_errors
from rdzv.rescue.worker.adapter import Description
from rdzv.rescue.worker.drivers.loop.declared import DeclaredTraining
from rdzv.rescue.worker.drivers.loop.loop import ResumableLoop
from rdzv.rescue.worker.drivers.loop.script_saves import weight_keys
from rdzv.rescue.worker.drivers.script_checkpoint.driver import all_ranks_come
from rdzv.rescue.worker.identity import fingerprints
from rdzv.rescue.worker.run import outermost
from rdzv.state import exchange
from rdzv.state.declared_values import DeclaredValues

_inside: list[ResumableLoop] = []  # the training whose outermost iterator the script is in
_numbers: defaultdict[str, Iterator[int]] = defaultdict(count)  # of the loops in a working directory
os.register_at_fork(after_in_child=_inside.clear)


def is_followed() -> bool:
    """Return whether the script is inside a loop that would be rescued."""
    return any(it.run.is_armed for it in _inside)


class Epochs:
    """The result of `rdzv.epochs()`.

    Without `--rescue` the script gets its iterable, so it may use its length, or the methods of a progress bar.
    """

    def __init__(self, state: DeclaredValues, iterable: Any, caller: FrameType) -> None:
        self._state = state
        self._iterable = iterable
        self._caller = caller

    def __iter__(self) -> Iterator[Any]:
        return _epochs(self._state, self._iterable, self._caller)

    def __len__(self) -> int:
        return len(self._iterable)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_iterable"), name)


def _epochs(state: DeclaredValues, iterable: Iterable[Any], caller: FrameType) -> Iterator[Any]:
    with _training(state, iterable, caller, has_epochs=True) as loop:
        if loop is None:
            yield from iterable
            return
        number = -1
        steps = loop.steps.count
        for number, item in _from_epoch(loop, iterable):
            if loop.run.is_armed:
                with loop.declared.on_device():
                    loop.begin_epoch(number, item)
            elif loop.steps.is_open:
                loop.unfollow()
                loop.end_pass(loop.present)
                loop.steps.end_pass()
            yield item
            if loop.place.earlier and not steps:  # it has had a pass
                _name_missing_update(loop)
        if number >= 0 and not steps:
            _name_missing_update(loop)


def _name_missing_update(loop: ResumableLoop) -> None:
    if loop.run.is_armed and not loop.steps.count:
        launcher_link.name_obstacle("it has made no update inside rdzv.batches()")


def batches(state: DeclaredValues, iterable: Iterable[Any], caller: FrameType) -> Iterator[tuple[int, Any]]:
    made = _batches(state, iterable, caller, lambda: _counter_around(weak()))
    weak = weakref.ref(made)  # a `break` must free it at once
    return made


def _batches(
    state: DeclaredValues, iterable: Iterable[Any], caller: FrameType, find_counter: Callable[[], str]
) -> Iterator[tuple[int, Any]]:
    with _training(state, iterable, caller, has_epochs=False):
        loop = next((it for it in _inside if it.declared.state is state and it.steps.is_open), None)
        if loop is None or loop.present is not None or loop.steps.is_in_body:  # such as an evaluation inside a step
            yield from enumerate(iterable)
            return
        if not loop.run.is_armed:
            loop.unfollow()
            yield from loop.steps.reported(enumerate(iterable))
            return
        with loop.declared.on_device():
            present = loop.begin_pass(iterable, caller)
        is_checked = exchange.rank() > 0 or loop.place.passes > 0 or present.index > 0
        steps = loop.steps.count
        shift = loop.shift
        try:
            while True:
                if not is_checked and loop.steps.count > steps:
                    is_checked = True
                    loop.run.problem = loop.run.problem or find_counter()
                if (found := loop.fetch(present)) is None:
                    return
                yield (found[0] - shift, found[1]) if shift else found
        finally:
            with loop.declared.on_device():
                loop.end_pass(present)


@contextmanager
def _training(
    state: DeclaredValues, iterable: object, caller: FrameType, *, has_epochs: bool
) -> Iterator[ResumableLoop | None]:
    """Yield a new training. None: the script is inside another one, or this one cannot be followed."""
    if _inside and _inside[0].is_abandoned(list(frames.stack(frames.caller()))):
        _inside.pop().leave()
    if _inside or (loop := _choose(state, iterable, caller)) is None:
        yield None
        return
    _inside.append(loop)
    has_run_out = False
    cleaning: AbstractContextManager[object] = nullcontext()
    try:
        with loop.declared.on_device():
            loop.begin(iterable, has_epochs=has_epochs)
        yield loop
        has_run_out = True
    except Exception:
        cleaning = suppress(Exception)  # its error would hide this one
        raise
    finally:
        if loop in _inside:
            with cleaning:
                _inside.pop().leave(has_run_out=has_run_out)


def _from_epoch(loop: ResumableLoop, iterable: Iterable[Any]) -> Iterator[tuple[int, Any]]:
    """Return the epochs from that of the boundary on, with their numbers. The script may begin after its checkpoint."""
    items = iter(iterable)
    if loop.resumer is None:
        return enumerate(items)
    place = loop.resumer.place
    if loop.numbers is not None and place.epoch_item is not None:
        return enumerate(_from_item(items, loop.numbers, place.epoch_item, loop), place.epoch)
    first = list(islice(items, 1))
    if not loop.resumes_after(first):
        return enumerate(chain(first, items))
    return enumerate(islice(chain(first, items), place.epoch, None), place.epoch)


def _from_item(items: Iterator[int], numbers: range, wanted: int, loop: ResumableLoop) -> Iterator[int]:
    """A range without that number has no such epoch, as after a person has lowered its end."""
    if wanted in numbers:
        return islice(items, numbers.index(wanted), None)
    loop.pass_over()
    return items


def _choose(state: DeclaredValues, iterable: object, caller: FrameType) -> ResumableLoop | None:
    with outermost() as is_outermost:
        if not is_outermost:
            return None
    if why := exchange.obstacle():
        launcher_link.name_obstacle(why)
        return None
    if not all_ranks_come():
        launcher_link.name_obstacle("not all ranks call rdzv.epochs() or rdzv.batches()")
        return None
    loop = None
    on_device: AbstractContextManager[object] = nullcontext()
    bugs = start_errors.Start()
    with bugs.guarded():
        declared = DeclaredTraining(state)
        on_device = declared.on_device()
        if not (why := launcher_link.UNEVEN if launcher_link.has_joined() else declared.obstacle()):
            loop = ResumableLoop(declared, _describe(declared, iterable, caller), caller)
    with on_device:
        why = bugs.agree(may_have_step=resuming.may_have_step()) or why
    if why:
        launcher_link.name_obstacle(why)
        return None
    return loop


def _describe(declared: DeclaredTraining, iterable: object, caller: FrameType) -> Description:
    """Other jobs and other loops have the same working directory, so each loop gets a made-up folder in it."""
    name = f"{fingerprints.digest(os.environ.get('TORCHELASTIC_RUN_ID'))}/loop-{next(_numbers[os.getcwd()])}"
    settings = {"the trainer": "a loop", "the state": declared.outline}
    for at, optimizer in enumerate(declared.optimizers):
        settings |= fingerprints.settings_of(getattr(optimizer, "defaults", {}), f"optimizer{at or ''}.")
    return Description(
        model=declared.model,
        output=os.path.join(os.getcwd(), name),
        home=os.getcwd(),
        settings=settings,
        details=_details_of(caller, iterable) | {COUNTER + name: it for name, it in outer_counters(caller).items()},
        has_loaded_end=isinstance(iterable, range) and not iterable,
        loaded_weights=weight_keys(declared),
    )


def _details_of(frame: FrameType, iterable: object) -> dict[str, str]:
    """Return what tells a training from one of the same script that has ended, such as another fold.

    `rdzv.epochs()` gets no loader, so this looks at the variables of its caller. A difference without a meaning only
    repeats a training.
    """
    known = dict(frames.locals_of(frame))
    found = {"places in its script": f"{frames.function_of(frame)}:{frames.line_of(frame)}"}
    if frames.locals_of(frame) is not frames.globals_of(frame):  # those of a module have results of earlier trainings
        arguments = {name: known.get(name) for name in frames.arguments_of(frame)}
        found |= fingerprints.settings_of(arguments, "values of ")
        found |= {f"values of {name}": it for name, it in fingerprints.texts_of(arguments).items()}
    for name, value in (known | {"its loader": iterable}).items():
        if isinstance(value, DataLoader):
            found |= {f"data in {name}": it for it in fingerprints.of_data(value).values()}
    return found


def _counter_around(made: object) -> str:
    """Return an obstacle if the script counts an iterator of `rdzv.batches()` by wrapping it."""
    found = heap.referrers(made)
    kinds = set(map(type, found))
    if tuples := [it for it in found if type(it) is tuple]:  # of the iterators of a zip
        kinds |= set(map(type, heap.referrers(*tuples)))
    for name in (it.__name__ for it in kinds & {islice, zip, enumerate}):
        inside = f"Put it inside: rdzv.batches(state, {name}(...))"
        cure = "Remove it: rdzv.batches() yields the index too" if name == "enumerate" else inside
        return f"{name}() around rdzv.batches() would begin again. {cure}"
    return ""
