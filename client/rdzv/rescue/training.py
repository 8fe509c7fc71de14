"""One call of a trainer's `train()` or `fit()`: when its rescue is taken, and how the next round resumes from it.

A rescue has the weights after update N, and the position of the loop before step N. The next round makes step N again,
as a *replayed step*: the saved state then overwrites all that the step has computed. So the framework's own loop does
what follows an update, such as an evaluation, a checkpoint or the end of an epoch. DDP also orders its buckets in that
step, on which the rounding of its sums depends.

    begin_step → begin_update → end_update → refresh_snapshot, after each group of hooks → finalize_snapshot

Hooks may change large state, like an average of the weights. It is saved as it was at the last refresh, and put back at
each one up to there. After `finalize_snapshot`, which precedes an evaluation or a save, it must not change: the
repeated evaluation would see other values.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from pathlib import Path
from typing import Any

import torch
from torch.nn import Module

from rdzv.publishing import flush
from rdzv.rescue import batch_marks, fingerprints, launcher, reading, resuming, room
from rdzv.rescue.batch_marks import BatchMarks
from rdzv.rescue.checks import EARLY_STEPS, obstacle_of
from rdzv.rescue.folder import HIDDEN, NOT_SHARED, Folder
from rdzv.rescue.holder import Holder, Rescue
from rdzv.rescue.recognition import SHARDED, Identity
from rdzv.rescue.record import Record
from rdzv.rescue.shards import slots
from rdzv.rescue.shards.files import Files
from rdzv.rescue.shards.finding import Resumed
from rdzv.rescue.shards.holder import ShardHolder
from rdzv.rescue.shards.keeper import Keeper, Start
from rdzv.rescue.shards.parts import Parts, parts_of, reshard
from rdzv.rescue.shards.state import ShardedState
from rdzv.rescue.training_state import Framework, SmallState, TrainingState
from rdzv.rescue.writer import Contents
from rdzv.state import exchange, tensors
from rdzv.state.errors import Refused, reason
from rdzv.state.exchange import Exchange, RankStates
from rdzv.state.link import is_secondary
from rdzv.state.modules import ModuleTensors
from rendezvousd.common.text import listed

_calls: Counter[object] = Counter()  # of this process, by the shapes of the model, and by the name of release 0.4
_running: list[None] = []


class Phase(Enum):
    REPLAYING = auto()  # from the beginning until the update of the replayed step
    RESTORING = auto()  # the hooks after that update run, and the rescue overwrites what they change
    REFRESHING = auto()  # the hooks after an update run, and the snapshot follows what they change
    STEPPING = auto()  # the snapshot is final until the next update
    ENDED = auto()
    ENDED_AND_SAVED = auto()


@dataclass(frozen=True, kw_only=True)
class _Update:
    """The last update."""

    step: int
    loop_position: Any
    small: SmallState | None  # None: no rescue follows from it
    is_replayed: bool  # it is saved already
    refreshes: int = 0


@dataclass(frozen=True, kw_only=True)
class Description:
    """What a framework knows of a training before it begins. rdzv.rescue.recognition explains the fingerprints."""

    output: str  # the folder of its checkpoints
    home: str = ""  # the script's whole output folder, if that contains `output`
    settings: Mapping[str, str] = field(default_factory=dict)
    details: Mapping[str, str] = field(default_factory=dict)
    data: object = None  # a data set, a loader, or an object that has them
    samples: int | None = None  # a part of its name in release 0.4
    has_loaded_end: bool = False  # the script has no step left, so its weights are not those of a beginning


@contextmanager
def outermost() -> Iterator[bool]:
    """Yield False inside another training: a callback trains another model, and is repeated with its step."""
    _running.append(None)
    try:
        yield len(_running) == 1
    finally:
        _running.pop()


class Training:
    """All ranks make the same calls on this object, from the training thread."""

    def __init__(self) -> None:
        self.folder = Folder(Path(HIDDEN, "none"))  # until `choose`
        self.record = Record(None)
        self.batches = BatchMarks()  # the framework notes each batch of the training there
        self.phase = Phase.STEPPING
        self.is_shared = False  # all nodes see the folder
        self.saved: dict[str, Any] | None = None  # the rescue that it resumes from, until it is restored
        self.place = ""  # see `resuming.Request`
        self.end: dict[str, Any] | None = None  # of `keep_end`, while it repeats a training that had ended
        self._ranks = Exchange()
        self._holder: Holder | None = None
        self._model: ModuleTensors | None = None
        self._loop_position: Any = None
        self._exchanged: RankStates | None = None
        self._update: _Update | None = None
        self._problem = ""  # an obstacle of this rank, which the next exchange reports to all
        self._chosen = resuming.Chosen(folder=None)
        self._batch: batch_marks.Mark | None = None  # of the present step
        self._saves: list[str] = []  # regular checkpoints since the last update
        self._earlier_batch: list[Any] = []  # of each rank, if an earlier round has made the next step too

    @property
    def is_armed(self) -> bool:
        return self._holder is not None and self._holder.is_armed

    @property
    def is_replaying(self) -> bool:
        return self.phase is Phase.REPLAYING

    @property
    def is_sharded(self) -> bool:
        return self._sharded is not None

    @property
    def has_ended_before(self) -> bool:
        """Whether an earlier round has finished this training. Its step would look as if the job went back."""
        return self.saved is not None and self.saved["is_final"]

    @property
    def _snapshot(self) -> Resumed | None:
        """The shards that it resumes from."""
        return None if self.saved is None or self._chosen.search is None else self._chosen.search.newest

    @property
    def _sharded(self) -> ShardedState | None:
        return state if isinstance(state := vars(self).get("state"), ShardedState) else None

    @property
    def source(self) -> Path:
        return self.folder.file(".shards" if self._sharded or self._snapshot else ".pt")

    def choose(
        self, model: Module, description: Description, asked: str | None, *, asks_newest: bool, advice: str
    ) -> str | None:
        """Return the regular checkpoint to resume from, or set `saved`. `advice`: how a script asks for the newest."""
        output, shapes = Path(os.path.abspath(description.output)), fingerprints.shapes_of(model)
        kind, old_name = fingerprints.digest(shapes), fingerprints.digest((shapes, description.samples))
        _calls.update((kind, (output, old_name)))
        request = resuming.Request(
            path=asked,
            asks_newest=asks_newest,
            advice=advice,
            output=output,
            home=Path(os.path.abspath(description.home or output)),
            old_name=f"{old_name}-{_calls[output, old_name]}",
            place=self.place,
        )

        def identify() -> Identity:
            return Identity(
                output=os.path.realpath(output),
                shapes=kind,
                order=_calls[kind],
                world_size=exchange.size(),
                settings=dict(description.settings),
                details={**description.details, **fingerprints.of_seed(), **fingerprints.of_data(description.data)},
                weights="" if description.has_loaded_end else fingerprints.of_weights(model.parameters()),
                layers=fingerprints.of_layers(model),
                script=fingerprints.of_script(),
            )

        chosen = self._chosen = resuming.agree(self._ranks, request, identify)
        self.is_shared, self.folder, self.record = (
            bool(chosen.folder),
            chosen.folder or self.folder,
            Record(chosen.folder),
        )
        if chosen.has_rescue:
            snapshot = None if chosen.search is None else chosen.search.newest
            self.saved = reading.load(self.folder.file(".pt")) if snapshot is None else snapshot.saved
            self.phase = Phase.REPLAYING
            marks = [it.get("batch") for it in self.saved["ranks"]]
            if snapshot is not None and len(marks) == exchange.size():  # a shard has only those of its own ranks
                marks = self._ranks.values(marks[exchange.rank()])
            self._earlier_batch = marks if self.record.is_kept else []
        elif chosen.checkpoint is not None:
            self._earlier_batch = self.record.batch_after(os.path.abspath(chosen.checkpoint))
        if chosen.has_rescue or chosen.checkpoint is not None:
            self.batches.watch_draws()
        if self.has_ended_before and self._ranks.values(self.folder.file(".end").exists())[0]:
            self.end = reading.read(self.folder.file(".end"), mmap=True)
        return chosen.checkpoint

    def forget_rescue(self) -> None:
        """Call this before `begin`, if the script has loaded a later state by itself."""
        self.saved, self.end, self.phase, self._earlier_batch = None, None, Phase.STEPPING, []
        self.record.update(has_ended=False)

    def saved_rank_state(self) -> dict[str, Any]:
        """Return what the rescue has of this rank. A rank that the job did not have gets that of another one."""
        assert self.saved is not None
        ranks: list[dict[str, Any]] = self.saved["ranks"]
        return ranks[exchange.rank() % len(ranks)]

    def begin(
        self, framework: Framework, model: Module, optimizer: Any, holders: Iterable[tuple[str, object]], obstacle: str
    ) -> None:
        """Call this after all hooks for the beginning. `obstacle`: why the training cannot be rescued; empty: none."""
        reshard(model)
        self._framework, self._model = framework, ModuleTensors(model)
        parts = None if obstacle else parts_of(self._model, optimizer)
        obstacle = obstacle or ("" if parts else obstacle_of(self._model, [optimizer]))
        obstacle = obstacle or ("" if self.is_shared else NOT_SHARED)
        try:
            keeper = None if obstacle else self._keeper_of(parts)
        except Refused as why:
            obstacle = str(why)
        if obstacle and self.saved is not None:
            raise RuntimeError(f"rdzv: cannot resume from {self.source}: {obstacle}. Remove that file")
        if obstacle:
            launcher.name_obstacle(obstacle)
            return
        self.state: TrainingState
        if parts is None or keeper is None:
            self.state = TrainingState(framework, self._model, optimizer, holders)
        else:
            self.state = ShardedState(
                framework, self._model, parts, holders, replicas=keeper.replicas, resumed=self._snapshot
            )
            self.record.update(
                has_shards=True, loaded=self.record.fields.get("loaded") if self.has_ended_before else None
            )
        if self.saved is not None:
            self.state.put_weights({"": self.saved["modules"][""]})  # for the loss that the replayed step logs
        if self.record.is_kept:
            self._compare_beginnings(optimizer)
            if self.saved is None:
                room.keep_free(self.folder, self.state.state_bytes())
        held = self.folder, self._model, self._ranks
        self._holder = Holder(*held) if keeper is None else ShardHolder(*held, keeper)

    def gather(self, mine: Any) -> Callable[[], list[Any]]:
        """Exchange a value outside of an update. Return a function that decodes those of all ranks. A shard is copied
        in each step, so it has None for the ranks of other shards."""
        if not self.is_armed:
            return list
        table, sharded = self._ranks.table(mine), self._sharded
        return lambda: [table[at] if sharded is None or at in sharded.replicas else None for at in range(len(table))]

    def is_true_on_any_rank(self, mine: bool) -> bool:
        return bool(self._ranks.greatest([mine])[0])

    def begin_step(self, loop_position: Any) -> None:
        self.finalize_snapshot()
        self._loop_position = loop_position
        self.pause()

    def pause(self) -> None:
        if self._holder is not None:
            self._holder.guard.pause()

    def begin_update(self) -> None:
        if self.saved is not None and self.is_replaying:
            has_rank = exchange.rank() < len(self.saved["ranks"])  # a new one must not draw the numbers of another
            self.state.put_rank_state(self.saved_rank_state(), with_random=has_rank)
        self._exchanged, self._batch = None, self.batches.take()
        if (holder := self._holder) is None or not holder.is_armed:
            return
        if self.state.trains_other_parameters():
            holder.checks.restart()
        self._exchanged = holder.begin_update(self._rank_state)
        if self._exchanged is not None and holder.checks.updates <= EARLY_STEPS:
            self.state.compare(self._exchanged)

    def end_update(self, step: int) -> None:
        """`step`: the number of finished steps."""
        saved, ranks, self._exchanged = self.saved if self.is_replaying else None, self._exchanged, None
        if ranks is not None and (self._earlier_batch or self._saves):
            self._compare_batches(step, [it["batch"] for it in ranks])
        if saved is not None:
            self.state.put_optimizer(saved)
        else:
            self.end = None  # a later job trains for longer
        self._update = _Update(
            step=step,
            loop_position=self._loop_position,
            small=None if ranks is None or self.has_ended_before else self.state.small(ranks),
            is_replayed=saved is not None,
        )
        self.phase = Phase.REFRESHING if saved is None else Phase.RESTORING
        self.refresh_snapshot()

    def refresh_snapshot(self) -> None:
        """Take the large state again, because hooks may have changed it since the update."""
        if self.phase not in (Phase.RESTORING, Phase.REFRESHING) or self._update is None:
            return
        update = self._update = replace(self._update, refreshes=self._update.refreshes + 1)
        if self.saved is not None:
            self._restore_large(is_last=update.refreshes >= self.saved["settled"])
        self._offer(None if update.is_replayed else update)

    def finalize_snapshot(self) -> None:
        if self.phase is Phase.RESTORING:
            self._restore_large(is_last=True)
        if self.phase is Phase.REFRESHING:
            self.phase = Phase.STEPPING
            if self._holder is not None:
                self._holder.end_step()

    def wait_for_copy(self, *, is_update: bool = False) -> None:
        """Call this before an evaluation, whose hooks may swap the weights, and before an update that precedes
        `begin_update`. The shards of the last step are then in their slots."""
        if self._holder is not None:
            self._holder.wait_for_copy(is_update=is_update)

    def swap(self, swap: Callable[[], None]) -> None:
        """See `Holder.swap`."""
        if self._holder is not None and self._holder.is_armed:
            self._holder.swap(swap)
        else:
            swap()

    @contextmanager
    def saving(self, path: str, step: int, *, can_resume: bool) -> Iterator[None]:
        """Record a regular checkpoint that the block writes, so that a script without code to resume can go back."""
        path, began_at = os.path.abspath(path), time.monotonic()
        self.wait_for_copy()
        if self.record.is_kept:
            room.give_way()
            self.record.begin_checkpoint(path, step)
        yield
        if can_resume and self._holder is not None:
            self._holder.note_checkpoint(time.monotonic() - began_at)
        is_finite = all(self._ranks.values(sharded.are_weights_finite())) if (sharded := self._sharded) else None
        if can_resume and self.record.is_kept:
            is_finite = self._model is None or _are_finite(self._model) if is_finite is None else is_finite
            self.record.add_checkpoint(path, is_finite=is_finite)
            self._saves = [*self._saves, path] if self.is_armed else []

    def save_now(self) -> bool:
        """Write a rescue for an agreed stop. Return False if the framework must save a checkpoint instead."""
        return self._holder is not None and self._holder.save_now()

    def keep(self) -> bool:
        """See `rehearsal.after_step`. Later checkpoints are not recorded, so the next round takes this step."""
        self.record = Record(None)
        return self._holder is not None and self._holder.is_armed and self._holder.keep()

    def finish(self) -> None:
        """Save the last step, before the framework loads the best model. A restart runs the script from its first
        line, so a failure in a later training or evaluation would repeat this one. The launcher removes the file."""
        self._require_replay()
        self.phase = Phase.ENDED
        if self.record.is_kept:
            self._record_end()
            if self.end is None:
                with suppress(OSError):
                    self.folder.file(".end").unlink()
        if self._update is not None and self._update.is_replayed:  # its rescue does not say that the training has ended
            self._offer(self._update)
        if self._holder is not None:
            self.phase = Phase.ENDED_AND_SAVED if self._holder.save_now(is_final=True) else Phase.ENDED
            launcher.send("advanced")
            if self.record.is_kept:
                room.keep_free(self.folder, self.state.state_bytes())
        self.close()

    def keep_end(self, values: dict[str, Any], *, loaded: str | None) -> None:
        """Save what the trainer has done after `finish`. `loaded`: the checkpoint from which it has taken its weights.
        A later training may replace that."""
        has_new_weights = loaded is not None
        if loaded is not None and self._sharded:  # a repetition loads it again, if it is still the same
            self.record.update(loaded=[os.path.abspath(loaded), resuming.written_ns_of(loaded)])
            return
        if self.record.is_kept and has_new_weights:
            self._record_end()
        if self.phase is Phase.ENDED_AND_SAVED and self.end is None and self.record.is_kept:
            try:
                end = {"values": values, "weights": self.state.weights() if has_new_weights else {}}
                if self.folder.is_of_this_round() and self.source.exists():
                    torch.save(end, new := self.folder.file(".end.new"))
                    flush(new)
                    new.replace(self.folder.file(".end"))
            except (OSError, RuntimeError) as error:
                launcher.log_on_rank_0(f"cannot save the end of this training: {reason(error)}")
            room.keep_free(self.folder, self.state.state_bytes())

    def put_end(self) -> dict[str, Any]:
        """Give the model its weights of `keep_end`, and return the values."""
        assert self.end is not None
        self.state.put_weights({"": self.end["weights"]})
        return dict(self.end["values"])

    def fail(self, error: BaseException) -> None:
        """The trainer has raised this exception. If a peer is the reason, the launcher will ask for the state."""
        self.phase = Phase.STEPPING
        if self._holder is not None and is_secondary(error):
            self._holder.arrive()
        else:
            self.close()  # the script may free the model, and try again

    def close(self) -> None:
        self._require_replay()
        if self._holder is not None:
            self._holder.close()
        self._holder = self._update = self.saved = None

    def _require_replay(self) -> None:
        """Raises RuntimeError if the trainer has ended without its replayed step, and so with wrong weights."""
        if self.is_replaying:
            raise RuntimeError(f"rdzv: the training ends before the step of its rescue: remove {self.source}")

    def _keeper_of(self, parts: Parts | None) -> Keeper | None:
        """Raises Refused on all ranks."""
        if self.saved is not None and (parts is None) != (self._snapshot is None):
            raise Refused("its model is sharded in only one of the two rounds")
        if parts is None:
            return None
        search = self._chosen.search
        start = Start() if search is None else search.start(resumes=self.saved is not None)
        return Keeper(Files(str(self.folder.stem)), slots.of_this_worker(), parts, self._ranks, start)

    def _restore_large(self, *, is_last: bool) -> None:
        assert self.saved is not None
        self.state.put_large(self.saved, is_last=is_last)
        if is_last:
            self.saved, self.phase, self._chosen = None, Phase.REFRESHING, replace(self._chosen, search=None)
            if exchange.size() > 1:
                self._ranks.values(None)  # all ranks have read the file
            if self.record.is_kept:
                room.keep_free(self.folder, self.state.state_bytes())

    def _record_end(self) -> None:
        weights = "" if self._model is None else fingerprints.of_weights(self._model.parameters.values())
        self.record.end(SHARDED if self._sharded else weights)

    def _compare_beginnings(self, optimizer: Any) -> None:
        """Name what the script has made differently from the last round, and no saved state replaces."""
        frozen, old = self.state.at_begin(), self.record.fields.get("at_begin", {})
        settings = fingerprints.settings_of(getattr(optimizer, "defaults", {}))
        saved = {
            f"{name}.{key}".lstrip(".") for name, it in (self.saved or {}).get("modules", {}).items() for key in it
        }
        if names := [
            name for name, it in frozen.items() if old.get("frozen", {}).get(name, it) != it and name not in saved
        ]:
            launcher.log_on_rank_0(
                f"the frozen weights {listed(names)} differ from those of the last round. No rescue or checkpoint has "
                "them: set a seed before the script makes them"
            )
        names = [name for name, it in settings.items() if old.get("optimizer", {}).get(name, it) != it]
        if names and self._chosen.is_exact:
            launcher.log_on_rank_0(
                f"the script has given its optimizer another {listed(names)}, and the saved value counts"
            )
        self.record.update(at_begin={"frozen": frozen, "optimizer": settings})

    def _compare_batches(self, step: int, marks: list[batch_marks.Mark]) -> None:
        if line := batch_marks.difference(step, self._earlier_batch, marks):
            launcher.log_on_rank_0(line)
        if self._saves:
            self.record.add_batch(self._saves, marks)
        self._earlier_batch, self._saves = [], []

    def _rank_state(self, with_buffers: bool) -> dict[str, Any]:
        if self._problem:
            raise Refused(self._problem)
        assert self._holder is not None
        updates = self._holder.checks.updates
        state = self.state.rank_state(with_buffers=with_buffers, with_marks=updates <= EARLY_STEPS)
        state["batch"] = self._batch
        if updates == EARLY_STEPS:
            self._try_to_read(state)
        return state

    def _try_to_read(self, state: dict[str, Any]) -> None:
        """Name an obstacle now, and not at the failure. Raises Refused."""
        reading.check_readable([state, [it.state_dict() for it in self._framework.stateful()]])
        try:
            extra = self._framework.extra_state(self._loop_position)
        except Refused:
            raise
        except Exception:  # noqa: BLE001  a hook of the script may need the first evaluation
            return
        reading.check_readable(extra)

    def _offer(self, update: _Update | None) -> None:
        if self._holder is None or not self._holder.is_armed:
            return
        rescue = None
        try:
            if update is not None and update.small is not None:
                rescue = self._rescue(update, update.small, is_early=self._holder.checks.is_early)
        except Exception as error:  # noqa: BLE001  a script may have any kind of tensor, and must train on
            self._problem = f"a part of its state cannot be followed ({reason(error)})"
        self._holder.end_update(rescue)

    def _rescue(self, update: _Update, small: SmallState, *, is_early: bool) -> Rescue:
        probe, read = self.state.large(small, is_early=is_early)

        def contents() -> Contents:
            is_final = self.phase is Phase.ENDED
            saved = {reading.FORMAT: reading.VERSION, "job": self._chosen.owner, "step": update.step, **read()}
            saved |= {"is_final": is_final, "place": self.place, "settled": update.refreshes}
            saved["more"] = self._framework.extra_state(update.loop_position)
            finite = [self.state.optimized(), saved["optimizer"]["state"]]
            # No failure has asked for the last rescue, so it must leave room for the script's results.
            spare = self.state.state_bytes() + room.SPARE_BYTES if is_final else 0
            return Contents({"": saved}, finite=finite, check=reading.check_file, spare=spare)

        return Rescue(step=update.step, target=self.folder.file(".pt"), probe=probe, read=contents)


def _are_finite(model: ModuleTensors) -> bool:
    with torch.no_grad():
        trained = [it for it in model.plain_parameters if it.requires_grad and tensors.is_readable(it)]
        return all(bool(it.sum().isfinite() or it.isfinite().all()) for it in trained)


def start_workers(loaders: Iterable[Any]) -> None:
    """Start persistent loader processes before the replayed step restores the random state. Their start draws a
    number."""
    for loader in loaders:
        if getattr(loader, "persistent_workers", False):
            iter(getattr(loader, "base_dataloader", loader))
