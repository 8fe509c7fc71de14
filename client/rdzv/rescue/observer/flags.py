"""Which code a flag or a handle of the script guards, according to its bytecode."""

from __future__ import annotations

import functools
import inspect
import sys
from types import CodeType, FunctionType
from typing import NamedTuple

from rdzv.compat import branches, bytecode, frames
from rdzv.compat.branches import Branch
from rdzv.rescue.observer import statics
from rdzv.rescue.observer.uses import methods_of
from rdzv.state.policy import SETUPS, TRACKERS


class GuardedCode(NamedTuple):
    """The lines that run after a test of a flag and assign it, with the functions that they call."""

    names: frozenset[str] = frozenset()
    has_import: bool = False
    is_setup: bool = False  # they make a folder or begin a log, and the flag has no other use
    writers: frozenset[str] = frozenset()  # all functions that assign the flag


@functools.lru_cache(maxsize=4096)
def guarded_by(owner: type | str | None, name: str) -> GuardedCode | None:
    """`owner` is a class, or the name of a module. None: no code of the owner assigns this flag."""
    if (found := branches.around_flag(_codes_of(owner), name, is_global=isinstance(owner, str))) is None:
        return None
    names = found.names
    is_setup = (found.is_private and not SETUPS.isdisjoint(names)) or {"wandb", "init"} <= names or "start_run" in names
    return GuardedCode(names, found.has_import, is_setup, found.writers)


def only_starts_tracker(name: str, found: list[Branch | None]) -> bool:
    """Return whether a flag with these branches guards the start of a tracker, and decides nothing else."""
    is_of_tracker = all(it and it.assigned <= {name} and it.names & dict(TRACKERS).keys() for it in found)
    return is_of_tracker and any(it and not it.pairs.isdisjoint(TRACKERS) and it.assigns(name) for it in found)


def other_calls(branch: Branch) -> int:
    """Return the calls of a branch whose result is not used, apart from the making of folders and logs."""
    return branch.calls - len(branch.names & SETUPS)


def branches_of(owner: type | str | None, name: str) -> list[Branch | None]:
    """Return one for each read of a member by its owner's code, or else by the running parts of the script.
    None: that read is no test, so any line may depend on it."""
    own = [it for it in frames.stack() if statics.is_own(frames.module_of(it))]
    modules = dict.fromkeys(map(frames.module_of, own))
    return _branches_of(owner, name, tuple(frames.position_of(it)[0] for it in own), tuple(modules))


@functools.lru_cache(maxsize=4096)
def _branches_of(
    owner: type | str | None, name: str, running: tuple[CodeType, ...], modules: tuple[str, ...]
) -> list[Branch | None]:
    if found := branches.at_reads(_codes_of(owner), name, ()):
        return found
    inner = [it for code in running for it in bytecode.inner_of(code)]
    beside = [it for module in modules for it in _codes_of(module)]
    return branches.at_reads(list(dict.fromkeys((*running, *inner, *beside))), name, running if owner is dict else ())


def _codes_of(owner: type | str | None) -> list[CodeType]:
    members = list(getattr(sys.modules.get(owner), "__dict__", {}).values()) if isinstance(owner, str) else [owner]
    members += [it for of in members if issubclass(type(of), type) for name, it in methods_of(of) if name != "__init__"]
    return [bytecode.code_of(inspect.unwrap(it)) or bytecode.code_of(it) for it in members if type(it) is FunctionType]
