"""Choose between a loop's snapshot and the checkpoint that its script has loaded. place.py has the rule."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from types import FrameType

from rdzv.rescue.worker import launcher_link, messages
from rdzv.rescue.worker.drivers.loop import loaders, offsets
from rdzv.rescue.worker.drivers.loop.declared import DeclaredTraining
from rdzv.rescue.worker.drivers.loop.place import Cut, Loaded, Winner, range_in, winner
from rdzv.rescue.worker.drivers.loop.resumer import LoopResumer
from rdzv.rescue.worker.drivers.loop.run import LoopRun
from rdzv.rescue.worker.drivers.loop.script_saves import saved_step_of
from rdzv.rescue.worker.files import torn_saves
from rdzv.rescue.worker.stepping_aside import shown
from rdzv.state import exchange
from rdzv.state.exchange import Exchange
from rdzv.state.finite import are_finite
from rendezvousd.common.alert_kinds import WEIGHTS
from rendezvousd.common.text import listed

AS_FAR = "the script has loaded a checkpoint that is at least as far"
OTHER_DATA = "the script has cut its data at its checkpoint"
SHIFTED = "the script may move its loop by {}, which comes from its checkpoint"
NOT_FINITE = (
    "the script goes on from {}, whose weights are not finite, and not from the snapshot of step {} in {}. "
    "Move that checkpoint aside, and continue the job"
)


def shifted_by(names: Collection[str]) -> str:
    """Return how these variables have moved the script's position. Empty: there are none."""
    return SHIFTED.format(listed([name if " " in name else f"`{name}`" for name in sorted(names)])) if names else ""


class OwnCheckpoint:
    """What the script has loaded before one training. All ranks make the same calls, which are collectives."""

    def __init__(
        self, run: LoopRun, declared: DeclaredTraining, caller: FrameType, iterable: object, *, has_epochs: bool
    ) -> None:
        self.loaders: loaders.Outlines = {}
        self.offsets: dict[str, int] = {}
        self._run = run
        self._declared = declared
        self._has_epochs = has_epochs
        numbers = range_in(iterable)
        loaded = Loaded(step=None, updates=0, start=None if numbers is None else numbers.start)
        with run.starting():
            self.loaders = loaders.outlines(caller, iterable)
            self.offsets = offsets.read(caller, run.length) if has_epochs else {}
            step = saved_step_of(declared, run.record)
            taken = run.record.fields.get("taken", {}).get(str(step), {})
            loaded = replace(loaded, step=step, updates=declared.counted_updates(), taken=taken)
        self.loaded = Exchange().of_rank_0(loaded)

    @property
    def step(self) -> int:
        return self.loaded.step or self.loaded.updates

    def is_new(self, resumer: LoopResumer) -> bool:
        """Return whether the round of the snapshot has begun with another checkpoint, or none. It is no collective."""
        return self.loaded.is_new(resumer.position.loaded)

    def wins_at_begin(self, resumer: LoopResumer | None) -> bool:
        """Return whether the loop goes on without its snapshot, by all that is known before its first item."""
        ranks = Exchange()
        if resumer is None:
            if self.step or self.loaded.start:
                torn_saves.require_whole(self._run.folder)
            return True
        is_resized = resumer.size != exchange.size()
        has_other_data = ranks.any(loaders.differ(resumer.position.loaders or {}, self.loaders, is_resized=is_resized))
        if self._run.is_branching and has_other_data:
            launcher_link.refuse("it cannot change the loader or the batch of a loop")
        shift = shifted_by(offsets.changed(resumer.position.offsets or {}, self.offsets))
        if self.wins(resumer, OTHER_DATA if has_other_data else shift):
            return True
        resumer.may_have_been_cut = self.loaded.is_behind(resumer.position.loaded)
        if 0 < self.step <= resumer.step:
            resumer.cut = Cut(resumer.step - self.step, has_other_data)
        return False

    def wins(self, resumer: LoopResumer, cut: str) -> bool:
        """Return whether the checkpoint wins, and then give up the snapshot. This never returns if neither can.

        `cut` says how the script has moved its position on this rank. Empty: it has not.
        """
        ranks = Exchange()
        cut = ranks.first(cut)

        def choose(loaded: Loaded) -> Winner:
            is_new = self.is_new(resumer)
            found = winner(
                loaded,
                resumer.place,
                resumer.step,
                has_epochs=self._has_epochs,
                is_new=is_new,
                is_cut=bool(cut),
                is_exact=resumer.is_exact,
            )
            return Winner(ranks.of_rank_0(found.value))

        found = choose(self.loaded)
        if found is Winner.CHECKPOINT and not ranks.all(are_finite(self._declared.weights, may_mask=True)):
            found = choose(replace(self.loaded, is_finite=False))
        if found is Winner.NEITHER:
            self._end_job(resumer)
        if found is Winner.CHECKPOINT:
            torn_saves.require_whole(self._run.folder)
            self._run.forget_rescue(cut if cut and self.step <= resumer.step else AS_FAR)
            self._run.allow_end()
        return found is Winner.CHECKPOINT

    def _end_job(self, resumer: LoopResumer) -> None:
        if exchange.rank() == 0:
            files = self._run.record.fields.get("saved_files", {})
            paths = [shown(path) for path, step in files.items() if step == self.loaded.step]
            checkpoint = paths[-1] if paths else f"its checkpoint of step {self.step}"
            line = NOT_FINITE.format(checkpoint, resumer.step, self._run.folder.stem)
            launcher_link.alert(WEIGHTS, line)
            launcher_link.send(messages.Diverged(line))
        launcher_link.wait_for_stop()
