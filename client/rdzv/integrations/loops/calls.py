"""The iterators of `rdzv.epochs()` and `rdzv.batches()` under `--rescue`.

The outermost one is a training. All ranks are at the same place when a training begins or its iterable ends, so only
there can it be finished. After a `break`, the beginning of the next one does that.
"""

from __future__ import annotations

import os
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import chain, count, islice
from types import FrameType
from typing import Any

from torch.utils.data import DataLoader

from rdzv.integrations.loops import notices
from rdzv.integrations.loops.declared import Declared
from rdzv.integrations.loops.loop import Earlier, Loop
from rdzv.integrations.loops.step import range_in
from rdzv.rescue import fingerprints, launcher
from rdzv.rescue.loop import all_ranks_come
from rdzv.rescue.training import Description, outermost
from rdzv.state import values
from rdzv.state.snapshot import Source


@dataclass
class _Present:
    source: Source | None = None  # of the outermost iterator, while the script is inside it
    loop: Loop | None = None  # None: it cannot be rescued


_present = _Present()
_numbers: defaultdict[str, Iterator[int]] = defaultdict(count)  # of the loops in a working directory
os.register_at_fork(after_in_child=lambda: vars(_present).update(source=None, loop=None))


@dataclass(frozen=True, kw_only=True)
class Caller:
    """What the variables around a call show."""

    details: Mapping[str, str]
    generators: Mapping[str, Any]  # of random numbers


def caller_of(frame: FrameType, iterable: object) -> Caller:
    variables = {**frame.f_globals, **frame.f_locals}
    generators = {name: it for name, it in variables.items() if values.generator_functions(it) is not None}
    return Caller(details=_details_of(frame, iterable) if _present.source is None else {}, generators=generators)


def _details_of(frame: FrameType, iterable: object) -> dict[str, str]:
    """Return what tells a training from one of the same script that has ended, such as another fold.

    `rdzv.epochs()` gets no loader, so this looks at the variables of its caller. A difference without a meaning only
    repeats a training.
    """
    variables = dict(frame.f_locals)
    found = {"places in its script": f"{frame.f_code.co_name}:{frame.f_lineno}"}
    if frame.f_locals is not frame.f_globals:  # those of a module include the results of earlier trainings
        arguments = frame.f_code.co_varnames[: frame.f_code.co_argcount + frame.f_code.co_kwonlyargcount]
        found |= fingerprints.settings_of({it: variables.get(it) for it in arguments}, "values of ")
    for name, value in (variables | {"its loader": iterable}).items():
        if isinstance(value, DataLoader):
            found |= {f"data in {name}": it for it in fingerprints.of_data(value).values()}
    return found


class Epochs:
    """Without `--rescue` the script gets its iterable, so it may use its length, or the methods of a progress bar."""

    def __init__(self, source: Source, iterable: Any, caller: Caller) -> None:
        self._source, self._iterable, self._caller = source, iterable, caller

    def __iter__(self) -> Iterator[Any]:
        return _epochs(self._source, self._iterable, self._caller)

    def __len__(self) -> int:
        return len(self._iterable)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_iterable"), name)


def _epochs(source: Source, iterable: Iterable[Any], caller: Caller) -> Iterator[Any]:
    if _present.source is not None or (loop := _choose(source, iterable, caller)) is None:
        yield from _plain(iterable)
        return
    items, number = _from_epoch(loop, iterable)
    with _Inside(source, loop) as is_armed:
        for item in items:
            if loop.training.is_armed:
                loop.begin_epoch(number, item if type(item) is int else None)
            yield item
            number += 1
        if is_armed and not loop.steps.count and number and not loop.training.is_replaying:
            launcher.name_obstacle("it has made no update inside rdzv.batches()")


def batches(source: Source, iterable: Iterable[Any], caller: Caller) -> Iterator[tuple[int, Any]]:
    made = _batches(source, iterable, caller, lambda: notices.name_counter_around(weak()))
    weak = weakref.ref(made)  # a `break` must free it at once
    return made


def _batches(
    source: Source, iterable: Iterable[Any], caller: Caller, at_first_update: Callable[[], None]
) -> Iterator[tuple[int, Any]]:
    if (loop := _present.loop) is not None and _present.source is source:
        if loop.training.is_armed and not loop.is_in_pass:
            loop.generators.add(caller.generators)
            yield from _pass(loop, iterable, at_first_update)
        else:
            yield from _plain(enumerate(iterable))
    elif _present.source is not None or (loop := _choose(source, iterable, caller)) is None:
        yield from _plain(enumerate(iterable))
    else:
        if loop.resumed is not None and (steps := range_in(iterable)) is not None and loop.resumed.is_before(steps):
            loop.drop_rescue(f"the script begins at {steps.start}, which is later than its rescue")
        with _Inside(source, loop) as is_armed:
            yield from _pass(loop, iterable, at_first_update) if is_armed else enumerate(iterable)


def _plain(items: Iterable[Any]) -> Iterator[Any]:
    """It may be an evaluation inside a step. Or the script has left the last iterator, and keeps it in a variable."""
    with nullcontext() if _present.loop is None else _present.loop.without_updates():
        yield from items


def _pass(loop: Loop, iterable: Iterable[Any], at_first_update: Callable[[], None]) -> Iterator[tuple[int, Any]]:
    if (earlier := loop.pass_over()) is not None:
        yield from enumerate(iterable if earlier is Earlier.EVALUATED else ())
        return
    if (step := loop.resumed) is not None and step.start is not None and (steps := range_in(iterable)) is not None:
        whole = range(step.start, steps.stop, steps.step)  # the script may have loaded its own checkpoint
        if iterable is steps:
            iterable = whole
        elif isinstance(iterable, count):
            iterable = iterable if whole == steps else count(whole.start, whole.step)
        else:
            vars(iterable).update(iterable=whole, total=len(whole))
    present, loop.at_first_update = loop.begin_pass(iterable), at_first_update
    try:
        while (found := loop.fetch(present)) is not None:
            yield found
    finally:
        loop.end_pass(present)


def _from_epoch(loop: Loop, iterable: Iterable[Any]) -> tuple[Iterator[Any], int]:
    """Return the epochs from the rescued one on, and its number. The script may have loaded its own checkpoint."""
    items = iter(iterable)
    if (step := loop.resumed) is None:
        return items, 0
    if step.epoch_item is None:
        return islice(items, step.epoch, None), step.epoch
    skipped = []
    for item in items:
        if item == step.epoch_item:
            return chain([item], items), step.epoch
        skipped.append(item)
        if len(skipped) > step.epoch:
            break
    start = iterable.start if isinstance(iterable, range) else next(iter(skipped), None)
    if step.ends_pass and start == step.epoch_item + 1:  # that checkpoint has no random state
        return chain([step.epoch_item], skipped, items), step.epoch
    loop.drop_rescue(f"the script's epochs do not include epoch {step.epoch_item} of its rescue")
    return chain(skipped, items), 0


def _choose(source: Source, iterable: object, caller: Caller) -> Loop | None:
    """Return a training that knows its rescue. None: it cannot have one."""
    with outermost() as is_outermost:
        if not is_outermost:
            return None
    if not all_ranks_come():
        launcher.name_obstacle("not all ranks call rdzv.epochs() or rdzv.batches()")
        return None
    if (left := _present.loop) is not None:
        _present.loop = None
        left.finish(has_run_out=False)
    declared = Declared(source)
    if why := launcher.UNEVEN if launcher.has_joined() else declared.obstacle():
        launcher.name_obstacle(why)
        return None
    with declared.on_device():
        loop = Loop(declared, _describe(declared, iterable, caller.details))
    loop.generators.add(caller.generators)
    return loop


def _describe(declared: Declared, iterable: object, details: Mapping[str, str]) -> Description:
    """Other jobs and other loops have the same working directory, so each loop gets a made-up folder in it."""
    name = f"{fingerprints.digest(os.environ.get('TORCHELASTIC_RUN_ID'))}/loop-{next(_numbers[os.getcwd()])}"
    settings = {"the trainer": "a loop", "the state": declared.outline()}
    for at, optimizer in enumerate(declared.optimizers):
        settings |= fingerprints.settings_of(getattr(optimizer, "defaults", {}), f"optimizer{at or ''}.")
    return Description(
        output=os.path.join(os.getcwd(), name),
        home=os.getcwd(),
        settings=settings,
        details=details,
        has_loaded_end=isinstance(iterable, range) and not iterable,
    )


class _Inside:
    """The script is inside the outermost iterator of a training."""

    def __init__(self, source: Source, loop: Loop) -> None:
        self._source, self._loop = source, loop

    def __enter__(self) -> bool:
        self._loop.begin()
        _present.source, _present.loop = self._source, self._loop
        return self._loop.training.is_armed

    def __exit__(self, kind: object, *_: object) -> None:
        _present.source = None
        if kind is None:
            _present.loop = None
            self._loop.finish(has_run_out=True)
        else:
            self._loop.leave()
