"""Put a saved step into the objects of a new round."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from rdzv.compat import fsdp
from rdzv.rescue.observer import GraphPart, LeftOut, Positioned, Restoring, attached, spelled, unpacked
from rdzv.rescue.worker import job, sharing
from rdzv.rescue.worker.capture.training_state import TrainingState
from rdzv.rescue.worker.files import reading
from rdzv.rescue.worker.saved_step import RankRow, SavedStep, Stored, rows_in
from rdzv.rescue.worker.stores.slots import image
from rdzv.rescue.worker.stores.slots.finding import Resumed
from rdzv.rescue.worker.tensor_keys import MOMENT, OTHER, WEIGHT, Key
from rdzv.state import exchange, generators, meanwhile, tensors, values
from rdzv.state.declared_values import per_rank_of
from rdzv.state.errors import Refused
from rendezvousd.common.text import listed


@dataclass(frozen=True, kw_only=True)
class ResumedStep(SavedStep):
    """The saved step that a round resumes from, as one rank sees it."""

    snapshot: Resumed | None  # None: it is in a file
    path: Path

    @staticmethod
    def in_file(path: Path) -> ResumedStep:
        return ResumedStep(**vars(SavedStep.of(reading.load(path))), snapshot=None, path=path)

    @staticmethod
    def in_snapshot(snapshot: Resumed) -> ResumedStep:
        return ResumedStep(**vars(SavedStep.of(snapshot.saved)), snapshot=snapshot, path=snapshot.files.path)

    @property
    def stored_row(self) -> Stored:
        """A rank that the job did not have gets the row of another one."""
        return dict(self.ranks[exchange.rank() % self.size])

    @property
    def row(self) -> RankRow:
        return RankRow.of(self.stored_row)

    @property
    def position(self) -> Any:
        """The result of `Adapter.position` on this rank."""
        return self.row.position

    @property
    def is_of_this_job(self) -> bool:
        """Whether the script must make the same objects again. A later job, or another size, may have other ones."""
        return self.size == exchange.size() and self.is_by_this_job

    @property
    def is_by_this_job(self) -> bool:
        return self.writer == job.present().uid

    def copier_of_each(self) -> dict[Key, tuple[int, int]]:
        """Return the rank that has copied each shared tensor, and its bytes."""
        return {} if self.copiers is None else unpacked(self.copiers)

    def names(self) -> set[str]:
        """Return the names of its large tensors."""
        if self.snapshot is None or self.has_old_format:
            return {key[0] for key in self.tensors or ()}
        return {key[0] for key in (*self.snapshot.own.table, *self.copier_of_each())}


class Restore:
    """Puts a saved step into the objects of a training. All ranks make the same calls, which raise Refused."""

    def __init__(self, saved: ResumedStep, state: TrainingState) -> None:
        self._saved, self._state, self._left = saved, state, Restoring()
        self._weights: set[str] = set()  # the saved ones
        self._known, self._placing = set(state.graph.tensors.all), sharing.placing_of(state.large.found())

    def restore_weights(self) -> None:
        """Put back the large tensors that the script has made before its training."""
        self._state.graph.restore_sharing(self._saved.row.small())
        self._fill(self._state.graph.tensors.all, (WEIGHT, OTHER))

    def restore_others(self) -> None:
        """The same for those that no optimizer trains."""
        self._fill(self._state.graph.tensors.all, (OTHER,))

    def restore_rank_state(self) -> None:
        self.restore_small(self._saved.row.small())

    def restore_small(self, small: Mapping[str, Any]) -> None:
        """Put back a result of `TrainingState.small`. Objects with large tensors wait for `restore_large`."""
        self._note(self._state.graph.restore(small))
        self._state.restore_learning(small["learning"])
        if "hooks" in small:
            other = self._state.hooks.put(small["hooks"], may_remove=self._saved.is_of_this_job)
            self._left.lost |= dict.fromkeys(other, "it has other hooks than before")
        if exchange.rank() < self._saved.size:  # a new rank must not draw the numbers of another
            generators.put(small["random"])

    def restore_earlier(self, small: Mapping[str, Any]) -> None:
        """The same for a moment before the saved step, of which no large tensor is saved."""
        self.restore_small(small)
        self._left.finish()
        self._left = Restoring()

    def restore_optimizer(self) -> None:
        if self._saved.updated is not None:
            self._note(self._state.graph.restore_parts(unpacked(self._saved.updated)))
        self._fill(self._left.large, (MOMENT,))

    def restore_large(self, *, is_last: bool) -> None:
        """`is_last`: all hooks have run that had run before the rescue, so nothing may be missing."""
        graph, left = self._state.graph, self._left
        if not left.loads:  # hooks may have replaced tensors
            graph.capture_part(GraphPart.OBJECTS, is_audit=False)
            left.large |= graph.new_large(GraphPart.OBJECTS)
        names = self._fill(left.large | graph.tensors.all, (WEIGHT, OTHER))
        left.finish()
        left.loads = []
        if is_last:
            graph.collect()
            if lacking := sorted((self._state.required - names) & graph.tensors.large.keys()):
                raise Refused(f"it does not have {listed(lacking)}")
            unplaced = sorted(names - self._known - left.large.keys())
            if weights := [it for it in unplaced if it in self._weights]:
                raise Refused(f"the script has not made {listed(weights)}")
            lost = dict.fromkeys(unplaced, "the script has not made it") | left.lost
            self._state.lost |= {name: LeftOut(spelled(why).strip("`")) for name, why in lost.items()}
            self._resize()

    def _note(self, left: Restoring) -> None:
        for name, why in left.lost.items():
            is_position = self._saved.is_of_this_job and isinstance(self._state.graph.named.get(name), Positioned)
            if is_position or re.match(r"optimizer\d*\.(state|param_groups)", name):
                raise Refused(f"{spelled(name)} is not restored: {spelled(why).strip('`')}")
        if not left.large:
            left.finish()
            left.loads = []
        old = self._left
        self._left = Restoring(old.large | left.large, old.lost | left.lost, old.loads + left.loads)

    def _fill(self, targets: Mapping[str, Tensor], kinds: Collection[str]) -> set[str]:
        """Return the names of the saved tensors of these kinds."""
        state, in_file, snapshot = self._state, self._saved.tensors or {}, self._saved.snapshot
        fsdp.drop_gathered(state.of_kind(torch.nn.Module).values())
        if resized := self._resized():  # their shapes may depend on the size
            found = [vars(state.objects.declared)[it] for it in resized]
            own = {state.graph.names.get(id(it)) for it in (*found, *tensors.leaves(found))}
            targets = {name: it for name, it in targets.items() if name not in own}
        if snapshot is None:
            keys = [key for key in in_file if key[1] in kinds]
            for key in keys:
                _overwrite(targets.get(key[0]), reading.fetch(in_file[key]), key)
        else:
            copiers = {key: it for key, it in self._saved.copier_of_each().items() if key[1] in kinds}
            keys = [key for key in {**snapshot.own.table, **copiers} if key[1] in kinds]
            self._fill_from(snapshot, {key: targets[key[0]] for key in keys if key[0] in targets}, copiers)
        self._weights |= {name for name, kind in keys if kind == WEIGHT}
        state.graph.tensors.carry(names := [name for name, _ in keys], as_large=True)
        if WEIGHT in kinds and state.objects.masters is not None:
            state.objects.masters.refresh()
        return set(names)

    def _fill_from(self, snapshot: Resumed, targets: dict[Key, Tensor], copiers: Mapping[Key, tuple[int, int]]) -> None:
        if self._saved.placing != self._placing:
            raise Refused("it has another mesh, or other placements")
        copiers = copiers if self._saved.size == exchange.size() else {}  # otherwise each rank reads all shards
        with meanwhile.voting(_is_any_busy) if snapshot.is_fetched_on_demand else nullcontext():
            image.fill({key: it for key, it in targets.items() if key not in copiers}, snapshot.images())
        for key, (copier, count) in sorted(copiers.items()):
            sent = torch.empty(count, dtype=torch.uint8, device=exchange.group_device())
            if copier == exchange.rank() and count:
                sent.copy_(snapshot.own.tensor(key).view(-1).view(torch.uint8))
            dist.broadcast(sent, src=copier)
            if (target := targets.get(key)) is not None and count:
                _overwrite(target, sent.view(target.dtype).view(target.shape) if target.nbytes == count else sent, key)

    def _resized(self) -> dict[str, Any]:
        """Return the `resize` of each `PerRank` value that needs it now."""
        if (declared := self._state.objects.declared) is None or self._saved.size == exchange.size():
            return {}
        return {name: it for name, it in per_rank_of(declared).items() if it}

    def _resize(self) -> None:
        """Give each `PerRank` value the result of its `resize`."""
        saved, declared = self._saved, self._state.objects.declared
        if not (wanted := self._resized()):
            return
        rows = {rank: saved.ranks[rank] for rank in range(saved.size)}
        for it in () if saved.snapshot is None else saved.snapshot.images():
            rows |= rows_in(it.small())
        found = [RankRow.of(rows[at]).small()["resized"] for at in range(saved.size)]
        for name, resize in wanted.items():
            content = resize([attached(it[name]) for it in found], exchange.rank(), exchange.size())
            vars(declared)[name] = values.fill_content(vars(declared)[name], content)


def _is_any_busy(is_busy: bool) -> bool:
    return bool(exchange.Exchange().greatest([is_busy])[0])


def _overwrite(target: Tensor | None, content: Tensor, key: Key) -> None:
    if target is None:
        return
    if torch.nn.parameter.is_lazy(target):
        target.materialize(content.shape)
    if target.shape != content.shape:
        raise Refused(f"its {key[0]} has another shape")
    tensors.put_elements(target, content)
