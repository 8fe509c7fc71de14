"""Leave the last finished step in the training's own tensors, and write it when the launcher asks."""

from __future__ import annotations

import os
from collections.abc import Callable

from rdzv.api import worker
from rdzv.api.publishing import wait_for_gpu
from rdzv.compat import torch_private
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import launcher_link, messages
from rdzv.rescue.worker.files import writer
from rdzv.rescue.worker.identity import record
from rdzv.rescue.worker.stores.gpu import Gpu
from rdzv.rescue.worker.stores.store import FinishedStep, Store
from rdzv.state import exchange
from rdzv.state.errors import Hopeless, Refused, reason
from rdzv.state.exchange import Exchange

ALWAYS_S = 10.0  # a rescue that takes less is never skipped: it also keeps the random numbers
BYTES_A_S = 500e6  # of a file system, until a save was timed
WRITERS_MAX = 3
RAISED = "rdzv/rescue/raised"  # counts the ranks whose own exception has ended their script


class SurvivorStore(Store):
    """The store that needs no memory. All ranks must have the same large tensors, because one survivor writes them."""

    def __init__(self, folder: Folder, ranks: Exchange, state_bytes: int, gpu: Gpu) -> None:
        self._gpu, self._state_bytes = gpu, state_bytes
        self._undo: Callable[[], None] | None = None
        # The script may destroy its process group on its way out.
        self._round_store = torch_private.default_store() if exchange.size() > 1 else None
        super().__init__(folder, ranks)

    @property
    def _save_s(self) -> float:
        return self._state_bytes / BYTES_A_S if (took_s := self._checkpoint[1]) is None else took_s

    def swap(self, swap: Callable[[], None]) -> None:
        self.guard.begin_update()
        swap()
        wait_for_gpu()  # the writer takes it back on another stream
        self._undo = None if self._undo else swap
        if self._undo is None and self.last is not None:
            self.last.probe.renew_stamps()
        self.guard.finish_step()

    def save_now(self, *, is_final: bool = False) -> bool:
        """One rank writes while all wait. If it cannot write, the first rank of the next node does."""
        if not self.is_armed:
            return False
        rescue = self.last
        is_worth_it = rescue is not None and (is_final or not self._is_quicker_to_repeat(rescue))
        rows = self._ranks.values((self.is_odd, os.environ.get("LOCAL_RANK", "0") != "0"))
        best = min(rows)
        for writing in [rank for rank, row in enumerate(rows) if row == best][:WRITERS_MAX]:
            is_due = exchange.rank() == writing and is_worth_it and rescue is not None and not rescue.why_not()
            error = self._write(is_quiet=is_final) if is_due else None
            has_failed, is_hopeless = self._ranks.values((error is not None, isinstance(error, Hopeless)))[writing]
            if not has_failed or is_hopeless:
                return not has_failed
        return False

    def must_outlive_error(self) -> bool:
        """An outage makes all ranks raise. The first one exits as usual, and is the root cause. The others stay.

        A worker without peers writes its step now.
        """
        if self.last is None:
            return False
        if self._round_store is None:
            self.arrive()
            with suppress(Exception):  # the script's own exception matters, and the next round reports the lost steps
                self._freeze()
                self._write(is_quiet=False)
            return False
        try:
            return bool(self._round_store.add(RAISED, 1) > 1)
        except RuntimeError:  # the round has broken already
            log_swallowed()
            return True

    def answer(self, order: str) -> None:
        if order == "write":
            self._write(is_quiet=False)
            return
        try:
            rescue = self._freeze()
        except Exception as error:  # noqa: BLE001  such as a sticky error of CUDA
            launcher_link.send(messages.HoldsNothing(f"on {writer.who()}, {reason(error)}"))
        else:
            launcher_link.send(messages.HoldsNothing() if rescue is None else messages.Holds(rescue.step))

    def _write(self, *, is_quiet: bool) -> Exception | None:
        rescue = self.last
        with self._writing:
            if rescue is None or not self.is_armed:
                return None  # the launcher is about to read that
            try:
                record.restore(self.folder)
                with self._gpu.beside_training(rescue.on_gpu):
                    text = writer.write(self.folder, rescue.target, rescue)
            except Exception as error:  # noqa: BLE001  hooks of the script run too
                text = f"{writer.who()} rescues nothing: {reason(error)}"
                launcher_link.send(messages.Failed(text, is_hopeless=isinstance(error, Hopeless)))
                return error
            launcher_link.send(messages.Saved(rescue.step, "" if is_quiet else text))
            return None

    def _freeze(self) -> FinishedStep | None:
        """Raises Refused if a write would be wrong, or not worth its time."""
        if not self.guard.freeze():
            raise Refused("the optimizer's step was not finished")
        if self.is_odd:
            raise Refused("its weights differ from those of the other replicas")
        if (rescue := self.last) is None:
            return None
        self.compare_skipped()
        self._gpu.end_training(rescue.on_gpu)
        with self._gpu.beside_training(rescue.on_gpu):
            if self._undo is not None:
                self._undo()
                rescue.probe.renew_stamps()
            rescue.verify()
        if why := rescue.why_not():
            raise Refused(why)
        if self._is_quicker_to_repeat(rescue):
            raise Refused(f"saving takes about {self._save_s:.0f} s, and repeating the steps is quicker")
        return rescue

    def _is_quicker_to_repeat(self, rescue: FinishedStep) -> bool:
        return worker.REHEARSAL not in os.environ and self._save_s > max(ALWAYS_S, rescue.made_at - self._checkpoint[0])
