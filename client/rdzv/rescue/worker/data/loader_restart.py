"""Give the loaders inside an iterator the order and the processes that they had before a failure.

A script that skips batches up to its own checkpoint makes no steps between them. So its loaders are at the right batch,
but have begun their present *iteration* with other random numbers. That iteration begins again, in the same object.
"""

from __future__ import annotations

import copy
import weakref
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, cast

from rdzv.compat import loader_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker.data import cursors, samplers
from rdzv.state import generators

_began = weakref.WeakKeyDictionary[Any, Mapping[str, Any]]()  # by the iterator of a loader


def inside(iterator: object) -> list[Any]:
    return list(filter(loader_private.has_indexes, cursors.nested(iterator)))


def begin(loader: Any, stock: Any) -> Any:
    """Return the result of `stock`, which begins an iteration, and record the state before it."""
    starts = loader_private.starts_for_good(loader)
    began = {"random": generators.of_host(), "own": samplers.read(loader), "starts": starts}
    _began[batches := stock()] = began
    return batches


def note_unread(iterator: object) -> None:
    """Call this before its first item. Without processes, an older iteration draws its order only now."""
    for it in filter(loader_private.is_unread, inside(iterator)):
        _began.setdefault(it, {"random": generators.of_host(), "own": None, "starts": False})


def read(iterator: object) -> list[tuple[int, int | None, Any]]:
    """Return the batches so far, the length and the beginning of each iteration."""
    return [(loader_private.yielded(it), _length_of(it), _began.get(it)) for it in inside(iterator)]


def lead_to(iterator: object, saved: list[Any], items: int) -> bool:
    """Return whether this number of items brings each loader to its batch in a result of `read`."""
    found = read(iterator)
    return [it[1] for it in found] == [it[1] for it in saved] and not any(
        (at + items - then) % length if length else at + items - then
        for (at, length, _), (then, *_) in zip(found, saved, strict=True)
    )


def put(iterator: object, saved: Iterable[Any], *, before: int = 0) -> list[Any]:
    """Go to a result of `read`, or this many batches `before` it. Return the loaders that have begun again."""
    loaders = []
    for batches, (count, _, began) in zip(inside(iterator), saved, strict=False):
        is_due = began is not None and _began.get(batches) is not began and count > before
        if not is_due or (before and loader_private.yielded(batches) != count - before):
            continue
        _began[batches], loader = began, loader_private.loader_of(batches)
        if (began["own"] is not None and samplers.is_stock(loader)) or _draws(loader):
            _begin_again(batches, loader, began, count - before)
            loaders.append(loader)
    return loaders


def _length_of(batches: Any) -> int | None:
    """The `__len__` of a sampler may be slow, or shuffle, so each step must not call it."""
    if "rdzv_length" not in vars(batches):
        batches.rdzv_length = samplers.length_of(batches)
    return cast("int | None", batches.rdzv_length)


def _draws(loader: Any) -> bool:
    """Return whether its sampler uses the default generators. Another one has its order, and may not repeat it."""
    before = generators.of_host()
    with suppress(Exception):  # a sampler may have any kind of object
        next(iter(copy.deepcopy(loader_private.index_sampler(loader), {id(loader.dataset): loader.dataset})))
    return generators.differ(before, generators.of_host())


def _begin_again(batches: Any, loader: Any, began: Mapping[str, Any], count: int) -> None:
    again = partial(loader_private.begin_in, batches, loader)
    loader_private.end_processes(loader)
    if loader_private.starts_for_good(loader) and not began["starts"]:
        samplers.start_processes(loader, again)
    generators.put(began["random"])
    samplers.put(loader, began["own"] or {})
    with samplers.skipping(loader, 0, count) as sampler:
        again()
    if began["own"] is None:
        generators.put(began["random"])
    sampler.skip_now()
    loader_private.pass_over(batches, count)
