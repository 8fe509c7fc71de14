"""The variables of the functions around a loop, as far as a later line can read their present values.

The bytecode shows which ones these are. So a list of losses is carried, and the outputs of the last forward pass are
not. Numbers and short texts are carried in any case, so that no error of this analysis can lose a counter.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import islice
from types import FrameType, GeneratorType, ModuleType
from typing import Any

from rdzv.compat import bytecode, frames, heap, liveness
from rdzv.compat.swallowed import suppress
from rdzv.rescue.observer.codec import OVER_SEQUENCES, PROCESS_LOCAL
from rdzv.state.policy import TEXT_MAX, WRAPPERS, is_foreign, is_library
from rdzv.state.tensors import CONSTANT

MEMBERS_MAX = 256  # of one variable, in `script_values`


class Variables:
    """`values` has them by name, from the script's present function out to the last of `callers` that still runs."""

    def __init__(self, callers: Sequence[FrameType]) -> None:
        found = [it for it in frames.stack() if it in callers or not is_foreign(frames.module_of(it))]
        self.frames = found[: 1 + max((at for at, it in enumerate(found) if it in callers), default=0)]
        self.values: dict[str, Any] = {}
        self.live: set[str] = set()  # the keys of those that a later line could read, at any `read` so far
        self._places: dict[str, tuple[FrameType | dict[str, Any], str]] = {}
        self.read()

    def read(self, *, may_end: bool = False) -> None:
        """`may_end`: the loop that is fetching its next item need not get one."""
        modules: dict[int, tuple[dict[str, Any], Collection[str]]] = {}
        for at, frame in enumerate(self.frames):
            function, place = frames.function_of(frame), frames.globals_of(frame)
            live = liveness.live_at(*frames.position_of(frame), may_end or at > 0)
            if function == "<module>":
                modules[id(place)] = place, live
                continue
            modules.setdefault(id(place), (place, place))
            found, names = frames.locals_of(frame), frames.variables_of(frame)
            self._take(frame, found, names, live, f"{function}." * (at > 0))
            frames.release_locals(found)
        for place, read in modules.values():
            is_innermost = place is frames.globals_of(top := self.frames[0]) and frames.function_of(top) == "<module>"
            self._take(place, place, list(place), read, "" if is_innermost else f"{place.get('__name__')}.")

    def assigned_since(self, earlier: Variables) -> dict[str, Any]:
        """Return the variables that have been assigned since the other ones were read: their value then, or
        PROCESS_LOCAL."""
        places = ((earlier._places[key], it) for key, it in earlier.values.items() if key in earlier._places)
        old = {(id(owner), name): it for (owner, name), it in places}
        found = ((key, it, *self._places[key]) for key, it in self.values.items())
        return {
            key: was for key, it, owner, name in found if (was := old.get((id(owner), name), PROCESS_LOCAL)) is not it
        }

    def write(self) -> None:
        """Give the script the present `values`."""
        for key, value in self.values.items():
            owner, name = self._places.get(key) or (frames.globals_of(self.frames[0]), key.rpartition(".")[2])
            if isinstance(owner, dict):
                owner[name] = value
            else:
                _assign(owner, name, value)

    def _take(
        self, owner: FrameType | dict[str, Any], found: Any, names: Iterable[str], live: Collection[str], prefix: str
    ) -> None:
        """The `live` ones come first and in their order, which decides the name of an object that several have."""
        for name, is_live in (dict.fromkeys(live, True) | {it: False for it in names if it not in live}).items():
            if not name.startswith(("__", "@", ".")):
                self._places[key := prefix + name] = owner, name
                if is_live:
                    self.live.add(key)
                if name in found and (is_live or _is_small(found[name])):
                    self.values[key] = found[name]
                elif name not in found or _is_small(self.values.get(key)):
                    self.values.pop(key, None)


class Arguments:
    """What an iterable was made of, which no variable need have. `values` has the arguments of generators that have not
    begun. `held` has all else, which cannot be replaced. `used` has all that those generators may read."""

    def __init__(self, iterable: object, variables: dict[str, Any]) -> None:
        self._shared = {(key.rpartition(".")[2], id(it)) for key, it in variables.items()}  # through closures
        self.values: dict[str, Any] = {}
        self._places: dict[str, tuple[FrameType, str, Any, bool]] = {}
        self.used: list[object] = []
        self.held = tuple(self._unwrapped(iterable, WRAPPERS))
        self.parts = self.values, self.held

    def write(self) -> None:
        for key, (frame, name, first, is_iterated) in self._places.items():
            if (value := self.values.get(key, first)) is not first:
                _assign(frame, name, iter(value) if is_iterated else value)

    def _unwrapped(self, value: Any, depth: int) -> Iterator[object]:
        parts, package = list[Any](), type(value).__module__.partition(".")[0]
        if not _is_wrapper(value):
            # The script may begin a range after its own checkpoint; see `LoopResumer.begin_pass`.
            yield from [value] if type(value) not in (*CONSTANT, range) else []
        elif package == "tqdm":
            parts = [getattr(value, "iterable", None)]
        elif type(value) is not GeneratorType:
            found = heap.referents(value) if package in ("builtins", "itertools") else []
            parts = [part for it in found for part in (it if type(it) is tuple and it and _is_wrapper(it[0]) else [it])]
        elif (frame := frames.of_generator(value)) is not None and inspect.getgeneratorstate(
            value
        ) == inspect.GEN_CREATED:
            read = sorted(bytecode.globals_in(frames.position_of(frame)[0]))
            self.used += (*frames.locals_of(frame).values(), *map(frames.globals_of(frame).get, read))
            parts = [it for name, it in list(frames.locals_of(frame).items()) if not self._take(frame, name, it)]
        for it in parts if depth else ():
            yield from self._unwrapped(it, depth - 1)

    def _take(self, frame: FrameType, name: str, value: Any) -> bool:
        """Return False for a wrapper."""
        if is_iterated := type(value) in OVER_SEQUENCES and not any(value.__reduce__()[2:]):
            value = value.__reduce__()[1][0]
        is_shared = frames.is_of_closure(frame, name) and (name, id(value)) in self._shared
        if not _is_wrapper(value) and not is_shared:
            key = name + "'" * sum(it[1] == name for it in self._places.values())
            self.values[key], self._places[key] = value, (frame, name, value, is_iterated)
        return not _is_wrapper(value)


def _is_small(value: Any) -> bool:
    return type(value) in CONSTANT and (type(value) not in (str, bytes) or len(value) <= TEXT_MAX)


def _is_wrapper(value: object) -> bool:
    return hasattr(type(value), "__next__") or type(value).__module__.startswith("tqdm.")


def _assign(frame: FrameType, name: str, value: object) -> None:
    if frames.locals_of(frame).get(name, frame) is not value:
        frames.assign(frame, {name: value})


def outer_counters(caller: FrameType) -> dict[str, str]:
    """Return the integers of the script's `for` statements around this call, such as an epoch or a fold."""
    found: dict[str, str] = {}
    for _, items in _outer_items(caller):
        found = {name: str(item) for name, item in items.items() if type(item) is int} | found
    return found


def outer_items() -> list[tuple[str, object]]:
    """Return the variables of the script's `for` statements around this call, with their values, outermost first."""
    return [item for _, items in reversed(list(_outer_items(frames.caller()))) for item in items.items()]


def script_values() -> dict[str, object]:
    """Return the variables of the script's running functions and of its main module, with their plain attributes."""
    found: dict[str, object] = {}
    for frame, _ in _outer_items(frames.caller()):
        known = frames.locals_of(frame)
        found = {f"{frames.function_of(frame)}.{name}": value for name, value in known.items()} | found
        if frames.is_function(frame):
            frames.release_locals(known)
    for name, value in list(found.items()):
        if "__" not in name.rpartition(".")[2]:
            found |= {f"{name}.{key}": member for key, member in islice(_members_of(value).items(), MEMBERS_MAX)}
    return found


def _members_of(value: object) -> dict[Any, object]:
    """Return the items of a dictionary, or the attributes of an object. It runs no code of the script."""
    if type(value) is dict:
        return {key: member for key, member in islice(value.items(), MEMBERS_MAX) if type(key) is str}
    if not issubclass(type(value), ModuleType | type):
        with suppress(AttributeError):
            return dict(object.__getattribute__(value, "__dict__"))
    return {}


def place_in_script(line_of: Callable[[FrameType], int]) -> list[object] | None:
    """Return the lines that have led to this call, with the items of their `for` statements.

    None: an item is no constant, so two calls may look alike.
    """
    place: list[object] = []
    for frame, items in _outer_items(frames.caller()):
        if not CONSTANT.issuperset(map(type, items.values())):
            return None
        place.append((frames.function_of(frame), line_of(frame), sorted(items.items())))
    return place


def _outer_items(caller: FrameType) -> Iterator[tuple[FrameType, dict[str, object]]]:
    """Yield the frames of the script, each with the variables of the `for` statements that it is in."""
    for frame in frames.stack(caller):
        if is_library(frames.module_of(frame)):
            continue
        items = {}
        if names := list(bytecode.loop_variables_at(*frames.position_of(frame))):
            known = frames.locals_of(frame)
            items = {name: known.get(name) for name in names}
            if frames.is_function(frame):
                frames.release_locals(known)
        yield frame, items
        if frames.function_of(frame) == "<module>":
            break
