"""Save a checkpoint of an unchanged trainer when the job asks for one. Each framework's saving.py uses this.

    the launchers agree on a step → the ranks meet → they write into a hidden folder → they meet → a rename publishes it

The ranks meet in torch's store. So a rank whose launcher has lost the daemon can still withdraw, and no rank begins the
collectives of a save alone. rdzv.node.launcher.watch.save_requests is the launcher's end.
"""

from __future__ import annotations

import functools
import glob
import os
import re
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import torch.distributed as dist

from rdzv.api import publishing
from rdzv.compat import torch_private
from rdzv.compat.swallowed import suppress
from rdzv.page import mine, saves, sigterm
from rdzv.page.layout import WITHDRAWN, Word

NAP_S = 0.0005  # while the launchers agree, which takes some milliseconds
POLL_MAX_S = 0.1  # between two looks at the store
MEET_S = 300.0  # for the other ranks to finish their step. Collectives of NCCL time out after 600 s
WRITE_S = 1800.0  # for them to write
FAILED_S = 60.0  # the same after an error. They may be in a collective that this rank has left out
HOLD_S = 30.0  # for the signal of a stop. It comes within milliseconds, or has been put off
TRIES = 3  # steps in a row at which a save may be put off
ERROR_CHARS = 200
_HEX = "[0-9a-f]" * 8

# plain numbers, because an enum's members take longer to use as an index
_CALL: Final = int(Word.SAVE_CALL)
_GATE: Final = int(Word.SAVE_GATE_CALL)

_trainings: list[ExitStack] = []  # the outermost one


class NotSaved(Exception):
    """All ranks give up the save, and train on. The text is for people."""


class PutOff(NotSaved):
    """All ranks try again after the next step."""


@functools.cache
def _page() -> mine.Page | None:
    return mine.open_page()


os.register_at_fork(after_in_child=_page.cache_clear)


def expects_notice() -> bool:
    """Return whether the launcher has an option for drains, so that a SIGTERM may announce one."""
    return (page := _page()) is not None and bool(page.words[Word.SIGTERM])


@functools.cache
def survive_notice() -> None:
    """Let the launcher decide about a SIGTERM to all processes of the node, if it has such an option."""
    if (page := _page()) is not None:
        sigterm.protect_worker(page)


def allow(obstacle: str) -> None:
    """Notify the launcher why this trainer cannot save on request. Empty: it can. All ranks give the same answer."""
    if (page := _page()) is not None:
        page.words[Word.CAN_SAVE] = not obstacle
        saves.send(page, "requested", error=obstacle)


def enter(stack: ExitStack) -> bool:
    """Begin a training that lasts until the stack is closed. Return False inside of another one, such as in its
    callback, because only that one has the state of the job."""
    if _trainings:
        return False
    _trainings.append(stack)
    stack.callback(_end)
    return True


def _end() -> None:
    _trainings.clear()
    if (page := _page()) is not None:
        page.words[Word.CAN_SAVE] = 0


def other_size(world_size: int) -> str:
    """Return an obstacle if a trainer with this number of ranks does not have all workers of the job."""
    workers = int(os.environ.get("WORLD_SIZE", "1"))
    has_all = world_size == workers and (workers == 1 or (dist.is_initialized() and dist.get_world_size() == workers))
    return "" if has_all else f"its trainer does not span the {workers} workers of the job"


def may_remove() -> bool:
    """Return False in a round that has not resumed, where the removal of a checkpoint would end the job."""
    return (page := _page()) is not None and not page.words[Word.GUARD]


@contextmanager
def timed() -> Iterator[None]:
    """Give the launcher the duration of a save, which decides whether another one fits into a notice."""
    began_at = time.monotonic()
    yield
    if (page := _page()) is not None:
        page.words[Word.SAVE_MS] = round(1000 * (time.monotonic() - began_at))


def after_step(save: Callable[[Request], Path], is_signalled: Callable[[], bool] = lambda: False) -> None:
    """Call `save` on all ranks if they have agreed on this step. They call this at the same steps.

    `save` returns the checkpoint, or raises NotSaved. If a stop waits for it, this then waits for that stop's signal:
    an exit would run the script's `finally`, which may write a final model.
    """
    if (page := _page()) is None:
        return
    words = page.words
    call = words[_CALL] = words[_CALL] + 1
    if not words[_GATE] or (agreed := _agreed_call(words, call)) is None:
        return
    request, path, refusal = Request(words[Word.REQUEST], call, keeps=bool(words[Word.KEEPS_SAVE])), "", ""
    try:
        if agreed == WITHDRAWN:
            request.withdraw()
        path = os.path.abspath(save(request))
    except NotSaved as error:
        if isinstance(error, PutOff) and call + 1 < agreed + TRIES:
            return
        refusal = str(error)
    saves.send(page, "requested", must_arrive=True, call=str(request.id), path=path, error=refusal)
    words[Word.SETTLED] = request.id
    until = time.monotonic() + HOLD_S
    while path and words[Word.HOLD] and not is_signalled() and time.monotonic() < until:
        time.sleep(saves.NAP_S)


def _agreed_call(words: memoryview[int], call: int) -> int | None:
    """Wait until the launcher knows after which call all ranks save. Return that, or WITHDRAWN. None: not yet."""
    while words[Word.REQUEST] != words[Word.SETTLED] and 0 < words[_GATE] <= call:
        if agreed := words[Word.SAVE_AT]:
            return agreed if agreed <= call else None
        words[Word.SAVE_WAITS_AT] = call
        time.sleep(NAP_S)
    return None


class Request:
    """One attempt to save. All ranks make the same calls."""

    def __init__(self, number: int, call: int, *, keeps: bool) -> None:
        """`keeps`: no later save may remove this checkpoint."""
        self.id, self.keeps = number, keeps
        self._call = call
        self._meetings = 0
        self._withdrawn = f"rdzv/save/{number}/withdrawn"

    def withdraw(self) -> None:
        """Let no rank wait for this one. Raises NotSaved."""
        with suppress(RuntimeError):
            if (store := _store()) is not None:
                store.set(self._withdrawn, "1")
        raise NotSaved("a node has withdrawn the request")

    def begin(self, hindrance: str = "") -> None:
        """Wait for all ranks. Raises PutOff if any has a reason against this step, and NotSaved if one is missing."""
        if hindrance := self._meet(hindrance, MEET_S):
            raise PutOff(hindrance)

    def publish(self, target: Path, write: Callable[[Path], None], move: Callable[[Path, Path], None]) -> None:
        """Let each rank `write` to a hidden path with the name of `target`. Then one rank of each file system calls
        `move` with both paths. Raises NotSaved."""
        folder = target.parent / f".{target.name}.{self.id % 2**32:08x}.tmp"  # as rdzv.publish names it
        is_first, is_local_first = (os.environ.get(name, "0") == "0" for name in ("RANK", "LOCAL_RANK"))
        staged = folder / target.name

        def stage() -> None:
            folder.mkdir(parents=True, exist_ok=True)
            write(staged)

        def finish() -> None:
            for written in (*staged.rglob("*"), staged):
                publishing.flush(written)
            move(staged, target)
            publishing.flush(target.parent)

        try:
            self._together(stage)
            self._together(finish if is_first else lambda: None)
            if is_local_first and not is_first:
                with suppress(OSError):  # it is gone if the first rank has the same file system
                    if staged.exists() and not target.exists():
                        finish()
                with suppress(OSError):
                    folder.rmdir()
            self._meet("", WRITE_S)
        finally:
            if is_first:  # after an error of the store, another rank could remove what this one is about to publish
                shutil.rmtree(folder, ignore_errors=True)
        if is_first:
            _remove_unfinished(target)

    def _together(self, work: Callable[[], None]) -> None:
        """Raises NotSaved on all ranks if `work` fails on any. If the others do not learn that, its error is raised."""
        try:
            work()
        except Exception as error:  # noqa: BLE001  a full disk must not end the training for a save that it has not made
            text = f"{type(error).__name__}: {error}".partition("\n")[0][:ERROR_CHARS]
            try:
                problem = self._meet(text, FAILED_S)
            except NotSaved:
                raise error from None
        else:
            problem = self._meet("", WRITE_S)
        if problem:
            raise NotSaved(problem)

    def _meet(self, problem: str, within_s: float) -> str:
        """Wait for all ranks, and return the problem of any. Raises NotSaved on all that wait if one is missing."""
        self._meetings += 1
        key, began_at = f"rdzv/save/{self.id}/{self._call}/{self._meetings}", time.monotonic()
        try:
            if (store := _store()) is None:
                return problem
            if problem:
                store.compare_set(f"{key}/problem", "", problem.encode(errors="replace").decode())
            if store.add(f"{key}/count", 1) == dist.get_world_size():
                store.compare_set(key, "", "met")
            while not store.check([key]):
                waited_s = time.monotonic() - began_at
                if waited_s > within_s or store.check([self._withdrawn]):
                    store.compare_set(key, "", "missed")
                time.sleep(min(POLL_MAX_S, NAP_S + waited_s / 10))
            if store.get(key) != b"met":
                raise NotSaved("a rank has not taken part")
            return str(store.get(f"{key}/problem").decode()) if store.check([f"{key}/problem"]) else ""
        except RuntimeError as error:
            raise NotSaved(f"the store of the process group has failed: {error}"[:ERROR_CHARS]) from None


def _remove_unfinished(target: Path) -> None:
    """Remove what killed workers have left of requested saves whose names differ only in their numbers."""
    series = re.sub(r"\d+", "*", glob.escape(target.name))
    with suppress(OSError):
        for left in target.parent.glob(f".{series}.{_HEX}.tmp"):
            shutil.rmtree(left, ignore_errors=True)


def _store() -> Any:
    """None: the job has one rank."""
    return torch_private.default_store() if dist.is_initialized() and dist.get_world_size() > 1 else None
