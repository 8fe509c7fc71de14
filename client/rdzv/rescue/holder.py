"""Hold the last finished step of a training, and write it when the launcher asks."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rdzv.page.layout import RESCUE
from rdzv.publishing import wait_for_gpu
from rdzv.reporting import phase
from rdzv.rescue import launcher, writer
from rdzv.rescue.checks import EarlyChecks
from rdzv.rescue.folder import Folder
from rdzv.rescue.gpu import Gpu
from rdzv.state import exchange
from rdzv.state.errors import Hopeless, Refused, reason
from rdzv.state.exchange import Exchange, RankStates
from rdzv.state.guard import StepGuard
from rdzv.state.modules import ModuleTensors
from rdzv.state.snapshot import Snapshot

ALWAYS_S = 10.0  # a rescue that takes less is never skipped: it also keeps the random numbers
BYTES_A_S = 500e6  # of a file system, until a save was timed
WRITERS_MAX = 3
COPIES = 3  # of the trained weights in a checkpoint, with Adam


@dataclass(frozen=True, kw_only=True)
class Rescue(Snapshot[writer.Contents]):
    """A snapshot, and where it would be written."""

    target: Path
    made_at: float = field(default_factory=time.monotonic)
    why_not: Callable[[], str] = str  # returns why it must not replace its target; empty: it may


class Holder:
    """One training in this worker. The link's thread calls `hold` and `write`, and the training thread all else."""

    def __init__(self, folder: Folder, model: ModuleTensors, ranks: Exchange) -> None:
        self.guard, self.checks = StepGuard(), EarlyChecks(model, ranks)
        self._folder, self._ranks = folder, ranks
        self._gpu = Gpu()
        self._writing = threading.Lock()
        self._rescue: Rescue | None = None  # None: the worker has nothing that its checkpoint lacks
        self._undo: Callable[[], None] | None = None
        self._safe_at = time.monotonic()  # of the state that the job would go back to
        trained = sum(it.nbytes for it in model.parameters.values() if it.requires_grad)
        self._save_s: float = COPIES * trained / BYTES_A_S
        self.is_armed = True
        launcher.arm(self, str(folder.stem))

    @property
    def has_changed(self) -> bool:
        """Whether the state is no longer that of the last step. It waits for the GPU."""
        return self._rescue is not None and not self._rescue.probe.holds()

    def begin_update(self, read: Callable[[bool], Any]) -> RankStates | None:
        """Exchange the values that `read` returns, and lock the state until `end_update`. None: it is not armed.

        The argument of `read` is False if the value must do without the buffers of its rank.
        """
        if not self.is_armed:
            return None
        had_buffers = self._ranks.has_optional
        try:
            if not self.guard.is_updating:  # a step may have several optimizers
                self.checks.before_update(None if self._rescue is None else self._rescue.probe)
            ranks = self._ranks.gather(read)
        except Refused as why:
            self.give_up(str(why))
            return None
        if had_buffers and not self._ranks.has_optional:
            launcher.log_on_rank_0(
                f"the small state of {len(ranks)} ranks has more than {exchange.TABLE_BYTES >> 20} MB, so a rescue "
                "gives all of them the buffers of one rank, such as the statistics of BatchNorm"
            )
        self.guard.begin_update()
        return ranks

    def end_update(self, rescue: Rescue | None) -> None:
        """Unlock the state. Call it again if hooks have changed it since. None: the step is a replayed one."""
        try:
            self._ranks.collectives.confirm()  # the script may have made a collective since the update
        except Refused as why:
            self.give_up(str(why))
            return
        if not self.guard.is_updating:
            self.guard.begin_update()
        if rescue is not None and self._rescue is None:
            launcher.send("advanced")
        self._rescue = rescue
        self.guard.finish_step()

    def end_step(self) -> None:
        """All hooks of the step have run. Only shards are copied now."""

    def wait_for_copy(self, *, is_update: bool) -> None:
        """Return when the weights may change without `begin_update`. Only shards are being copied."""

    def swap(self, swap: Callable[[], None]) -> None:
        """Call a function that exchanges the weights for others. A second call takes that back."""
        self.guard.begin_update()
        swap()
        wait_for_gpu()  # the writer takes it back on another stream
        self._undo = None if self._undo else swap
        if self._undo is None and self._rescue is not None:
            self._rescue.probe.renew_stamps()
        self.end_update(self._rescue)

    def arrive(self) -> None:
        self.guard.arrive()

    def note_checkpoint(self, took_s: float | None = None) -> None:
        self._safe_at, self._save_s = time.monotonic(), self._save_s if took_s is None else took_s

    def save_now(self, *, is_final: bool = False) -> bool:
        """Let one rank write a rescue while all wait, and return whether the job now loses nothing of worth. If it
        cannot write, the first rank of the next node does.

        `is_final`: the training has ended. A later failure would repeat all of it, so this rescue is never skipped.
        """
        if not self.is_armed:
            return False
        rescue = self._rescue
        is_worth_it = rescue is not None and (is_final or not self._is_quicker_to_repeat(rescue))
        with phase(RESCUE):
            firsts = self._ranks.values(os.environ.get("LOCAL_RANK", "0") == "0")
            for writing in [rank for rank, is_first in enumerate(firsts) if is_first][:WRITERS_MAX]:
                is_due = exchange.rank() == writing and is_worth_it and rescue is not None and not rescue.why_not()
                error = self._write(is_quiet=is_final) if is_due else None
                has_failed, is_hopeless = self._ranks.values((error is not None, isinstance(error, Hopeless)))[writing]
                if not has_failed or is_hopeless:
                    return not has_failed
        return False

    def keep(self) -> bool:
        """Save the last step however long that takes, and stop following the training. Return whether it is saved."""
        self._save_s = 0.0
        is_saved = self._rescue is not None and self.save_now()
        self.close()
        return is_saved

    def give_up(self, why: str) -> None:
        """Say why this training cannot be rescued, and follow it no further. All ranks do this at the same step."""
        launcher.name_obstacle(why)
        self.close()

    def close(self) -> None:
        launcher.disarm(self)
        self.is_armed, self._rescue = False, None

    def wait_for_write(self) -> None:
        with self._writing:
            pass

    def hold(self) -> None:
        """Keep the state unchanged for ever, and report its step to the launcher."""
        try:
            rescue = self._freeze()
        except Exception as error:  # noqa: BLE001  such as a sticky error of CUDA
            launcher.send("holds nothing", text=f"on {writer.who()}, {reason(error)}")
        else:
            launcher.send("holds nothing" if rescue is None else "holds", 0 if rescue is None else rescue.step)

    def write(self) -> None:
        """Write the rescue, and report the result to the launcher."""
        self._write(is_quiet=False)

    def _write(self, *, is_quiet: bool) -> Exception | None:
        rescue = self._rescue
        with self._writing:
            if rescue is None or not self.is_armed:
                return None  # the launcher is about to read that
            try:
                with self._gpu.beside_training(rescue.on_gpu):
                    text = writer.write(self._folder, rescue.target, rescue)
            except Exception as error:  # noqa: BLE001  hooks of the script run too
                text = f"{writer.who()} rescues nothing: {reason(error)}"
                launcher.send("failed", int(isinstance(error, Hopeless)), text)
                return error
            launcher.send("saved", rescue.step, "" if is_quiet else text)
            return None

    def _freeze(self) -> Rescue | None:
        """Raises Refused if a write would be wrong, or not worth its time."""
        if not self.guard.freeze():
            raise Refused("the optimizer's step was not finished")
        if (rescue := self._rescue) is None:
            return None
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

    def _is_quicker_to_repeat(self, rescue: Rescue) -> bool:
        return self._save_s > max(ALWAYS_S, rescue.made_at - self._safe_at)
