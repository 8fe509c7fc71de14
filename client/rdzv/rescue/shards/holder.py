"""Hold the steps of a sharded training. The launcher has its snapshots, so a break needs no living worker."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from rdzv.page.layout import RESCUE
from rdzv.reporting import phase
from rdzv.rescue import launcher
from rdzv.rescue.checks import EarlyChecks
from rdzv.rescue.folder import Folder
from rdzv.rescue.holder import Holder, Rescue
from rdzv.rescue.shards.keeper import Keeper
from rdzv.state import exchange
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange, RankStates
from rdzv.state.modules import ModuleTensors

LAST_COPY_S = 2.0  # at a break; the launcher waits 10 s for an answer


class _Counting(EarlyChecks):
    """The weights of the ranks differ, and each copy is checked anyway."""

    def before_update(self, probe: object) -> None:
        self.updates += 1


class ShardHolder(Holder):
    """Its `Rescue` has only the small state. The keeper adds the tensors."""

    def __init__(self, folder: Folder, model: ModuleTensors, ranks: Exchange, keeper: Keeper) -> None:
        self._keeper = keeper
        self._is_marked = False
        super().__init__(folder, model, ranks)
        self.checks = _Counting(model, ranks)
        launcher.send("sharded")

    def begin_update(self, read: Callable[[bool], Any]) -> RankStates | None:
        with self._or_give_up():
            if self.is_armed:
                self._keeper.before_update()
        self._is_marked = False
        return super().begin_update(read)

    def end_step(self) -> None:
        if self.is_armed and (rescue := self._rescue) is not None:
            with self._or_give_up():
                self._ranks.collectives.confirm()
                self._mark()
                self._keeper.end_step(rescue.step, _small_state(rescue))

    def wait_for_copy(self, *, is_update: bool) -> None:
        (self._keeper.wait if is_update else self._keeper.settle)()

    def swap(self, swap: Callable[[], None]) -> None:
        self._keeper.settle()
        swap()

    def save_now(self, *, is_final: bool = False) -> bool:
        """A launcher that leaves writes its slots itself. A later training needs them, so the last step is written."""
        if not self.is_armed or (rescue := self._rescue) is None:
            return self.is_armed
        is_saved = False
        with phase(RESCUE), self._or_give_up():
            self._mark()
            is_copied = self._keeper.keep_now(rescue.step, _small_state(rescue))
            is_saved = is_copied and (self._keeper.file_now() if is_final else self._keeper.can_be_filed())
        if is_saved and exchange.rank() == 0:
            launcher.send("saved", rescue.step, "" if is_final else f"all ranks have copied step {rescue.step}")
        return is_saved

    def close(self) -> None:
        self._keeper.close()
        super().close()

    def hold(self) -> None:
        """Let the last copy end, because the step counts only if all ranks have it."""
        with suppress(Exception):  # such as a sticky error of CUDA
            self.guard.freeze()
            self._keeper.wait(LAST_COPY_S)
        launcher.send("holds nothing")

    def write(self) -> None:
        """The launcher does not ask for this, because the worker holds nothing."""

    def _mark(self) -> None:
        if not self._is_marked:
            self._is_marked = True
            self._keeper.mark()

    @contextmanager
    def _or_give_up(self) -> Iterator[None]:
        try:
            yield
        except Refused as why:
            self.give_up(str(why))


def _small_state(rescue: Rescue) -> Callable[[], dict[str, Any]]:
    return lambda: dict(rescue.read().files[""])
