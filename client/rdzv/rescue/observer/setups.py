"""What a process sets up when it first needs it, such as a log file, a client or a plugin.

No rescue has these *handles*, so the next process must set them up again. It would not if it got the *guard*, which is
the flag or the path that the set-up has assigned. Both are guesses, so they count as left out."""

from __future__ import annotations

import io
import math
import re
from collections.abc import Container, Mapping
from typing import Any

from torch.nn import Module

from rdzv.compat.branches import Branch
from rdzv.compat.swallowed import log_swallowed
from rdzv.rescue.observer import flags, reach
from rdzv.rescue.observer.codec import GUARD, PROCESS_LOCAL, Encoder, Uncarried
from rdzv.state.policy import KEYS_MAX

LATE_IMPORT = "a value from a late import of"
Handles = Mapping["Guards", set[str]]  # for the nodes that have some: the names by which code gets to them


def is_of_process(value: object, encoder: Encoder, imported: Container[str], *, may_be_code: bool) -> bool:
    """Return whether a new value is left to its process. `imported` has the modules of the training's beginning.
    `may_be_code`: a later import may put its classes and functions here.
    Raises Uncarried if the value has state, and the next process cannot make it."""
    trial, members, is_complete = encoder.another(), _members_of(value), True
    try:
        trial.encode(value, "")
    except Uncarried:
        log_swallowed()
        is_complete = False
    parts, late = trial.result.table.values(), sorted(it for it in trial.result.modules if it not in imported)
    # A model is of use without its wrappers, and a score without the figure beside it.
    is_record = type(value) in reach.CONTAINERS and has_numbers(value)
    has_handle = (
        is_complete and not (is_record or isinstance(value, Module)) and any(it is PROCESS_LOCAL for it in parts)
    )
    has_handle |= bool(parts) and any(isinstance(it, io.IOBase) and not reach.is_input_file(it) for it in members)
    if (has_handle or (late and may_be_code and trial.result.has_code)) and not any(map(_is_state, parts)):
        return True
    if has_handle or late:
        raise Uncarried(f"a new {type(value).__name__}" if has_handle else f"{LATE_IMPORT} {late[0]}")
    return False


class Guards:
    """Tells the guards of one node from its other members, in the entries of its captures."""

    def __init__(self, owner: type | str | None, name: str, *, is_global: bool) -> None:
        """`owner`: the class, or the name of the module, whose code uses the members. `name`: that of the node."""
        self._owner, self._name, self._is_global = owner, name, is_global
        self._restored: dict[str, Any] = {}  # these count as older than the handles of this process
        self._branches: dict[str, list[Branch | None]] = {}

    @property
    def own_names(self) -> set[str]:
        """The name by which code gets to the node, if it has one."""
        return set(re.findall(r"[^\W\d]\w*", self._name)[-1:])

    def tag(self, entries: list[Any], before: Any, first: Mapping[Any, Any], opened: Handles) -> list[Any]:
        """Return the entries with their guards tagged. `before` has those of the last step, and `opened` the handles
        that have appeared since."""
        old, self._restored = _by_name(before) | self._restored, {}

        def is_guard(key: Any, it: object) -> bool:
            if type(it) not in (bool, str) or type(key) is not str or key == "training":
                return False
            if type(was := old.get(key, first.get(key))) in (bool, str, tuple) and was in (it, (GUARD, it)):
                return was != it
            return (key in first or bool(self.own_names)) and self._guards(key, it, opened)  # not a new variable

        return [(key, (GUARD, it) if is_guard(key, it) else it) for key, it in entries]

    def unset(self, entries: Any, lacking: Handles) -> list[str]:
        """Return the keys of saved entries that a process must not get while it lacks these handles."""
        self._restored = {key: it for key, it in _by_name(entries).items() if type(it) in (bool, str)}
        return [key for key, it in guards_in(entries).items() if self._guards(key, it, lacking)]

    def _guards(self, key: str, value: object, handles: Handles) -> bool:
        branches = self._branches_of(key) if type(value) is bool else []
        if flags.only_starts_tracker(in_code(key), branches):
            return True
        if not handles and not self._is_global:
            return False
        if (code := flags.guarded_by(self._owner, key)) is None:
            is_related = not branches or any(self._may_open(it, handles) for it in branches)
            return type(value) is bool and self in handles and is_related
        if not code.names and self in handles:  # only other code tests it
            return any(it and it.names & code.writers and self._may_open(it, handles) for it in branches)
        is_unseen = code.is_setup and self._is_global and type(value) is bool
        return is_unseen or any(code.has_import or not code.names.isdisjoint(it) for it in handles.values())

    def _may_open(self, branch: Branch | None, handles: Handles) -> bool:
        """An unknown function may fill an object, but not the variables of a loop. Each test of an attribute has the
        name of its object, so that name does not count."""
        if branch is None or (flags.other_calls(branch) > 0 and self._owner is not dict):
            return True
        names = branch.names if self._owner is dict else branch.names - self.own_names
        return any(not names.isdisjoint(it) for it in handles.values())

    def _branches_of(self, key: str) -> list[Branch | None]:
        """A dictionary of samples has too many keys to look for each."""
        if key not in self._branches and len(self._branches) < KEYS_MAX:
            self._branches[key] = flags.branches_of(self._owner, in_code(key))
        return self._branches.get(key, [])


def loads_first(kind: type) -> bool:
    """Return whether this is a data set, which sets itself up with a sample before its state is restored."""
    return hasattr(kind, "__getitem__") and hasattr(kind, "__len__") and not issubclass(kind, Module | Mapping)


def in_code(key: str) -> str:
    """The key of an outer variable begins with the name of its function or module."""
    return key.rpartition(".")[2]


def has_numbers(value: object) -> bool:
    return any(type(it) in (int, float) for it in _members_of(value))


def guards_in(entries: Any) -> dict[str, object]:
    return {key: it[1] for key, it in _by_name(entries).items() if type(it) is tuple and it[0] == GUARD}


def _by_name(entries: Any) -> dict[str, Any]:
    return {key: it for key, it in entries if type(key) is str} if type(entries) is list else {}


def _members_of(value: object) -> list[object]:
    place = () if (members := reach.members_of(value)) is None else members.place
    return list(place.values() if isinstance(place, Mapping) else place)


def _is_state(definition: tuple[Any, ...]) -> bool:
    """A logger may keep the last loss."""
    return definition[0] in ("shard", "generator") or (definition[0] == "tensor" and math.prod(definition[2]) > 1)
