"""`state.load()`: values that the script makes again in each round, like a sharded model, because they belong to its
process group.

Each worker has a part of them, so that a state can be lost although workers survive. Two rules prevent this where each
part has a replica. No optimizer changes parameters before all workers have their gradients: after a break, a worker can
still make the step that others have made. And the values of an earlier round are kept until all workers have new ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from rdzv.compat import heap
from rdzv.compat.torch_private import forget_meshes
from rdzv.inprocess import shards, transfer
from rdzv.inprocess.errors import StateLostError
from rdzv.inprocess.group import default_device
from rdzv.state.nccl import confirm_collectives
from rdzv.state.shards import has_private_shards

if TYPE_CHECKING:
    from rdzv.inprocess.shards import Parts
    from rdzv.inprocess.transfer import Tensors


@dataclass(frozen=True, slots=True)
class _Offer:
    """What a worker can give to others."""

    load: int  # the number of the call of `load` that made the values
    parts: Parts  # of sharded tensors
    has_rest: bool  # everything else too
    mesh: str


@dataclass(frozen=True, slots=True)
class _Record:
    """The values of an earlier round, without a reference to its process groups."""

    offer: _Offer
    step: int
    structure: Any
    tensors: Tensors  # that are not sharded
    parts: Tensors


class PerRoundValues:
    """The values of a state that were given to `load`, and what is left of them after their round."""

    def __init__(self) -> None:
        self.names: tuple[str, ...] = ()
        self.were_loaded = False  # by some workers of this job, so that no worker may begin again without a word
        self.has_gradients = False  # all workers can make the present step, and this one has not begun to
        self.is_loading = False
        self._has_checkpoint = False
        self._is_torn = False
        self._must_agree = False
        self._load = 0
        self._records: list[_Record] = []  # two at most: of the last complete `load`, and of one that broke at its end

    @contextmanager
    def loading(self) -> Iterator[None]:
        self.is_loading = True
        try:
            yield
        finally:
            self.is_loading = False

    def give_up(self) -> bool:
        """Drop torn values if the next `load` can read a checkpoint instead. Return whether it can."""
        self._is_torn = bool(self.names) and self._has_checkpoint
        return self._is_torn

    def begin_step(self) -> None:
        """Prepare for a step of the training."""
        self._must_agree, self.has_gradients = bool(self.names), False

    def before_change(self, prepare: Callable[[], bool], check: Callable[[], None]) -> None:
        """Call `prepare`, and wait until all workers are about to change their parameters. `prepare` returns whether it
        has waited for that itself."""
        self.has_gradients, self._must_agree = self._must_agree, False
        if not prepare() and self.has_gradients:
            _agree()
            confirm_collectives(check)
        self.has_gradients = False

    def end_step(self) -> None:
        self._must_agree = False

    def set_aside(self, values: dict[str, Any], step: int, committed: int) -> None:
        """Keep the contents of the values after their round. `step`: theirs, or -1 if they are torn. `committed`: the
        greatest step of all workers."""
        self.names, is_torn, self._is_torn = (), self._is_torn, False
        if not values or step < 0 or is_torn or any(map(has_private_shards, values.values())):
            return
        is_behind, self.has_gradients = self.has_gradients and step == committed - 1, False
        if is_behind:
            for optimizer in _optimizers(values):
                optimizer.step()
            forget_meshes()  # this has used the old one
            step = committed
        # A scheduler may have changed the learning rate after the step of the others.
        self._records.append(_record(values, self._load, step, has_rest=not is_behind))

    def load(
        self, values: dict[str, Any], step: int, checkpoint: Callable[..., int] | None, check: Callable[[], None]
    ) -> int:
        """Fill the values, and return their step. See State.load. `check` raises an exception if the round is over."""
        if self.names:
            raise RuntimeError("state.load() was called before in this round: give it all values at once")
        for name, value in values.items():
            if not hasattr(value, "load_state_dict"):
                raise TypeError(f"state.load() takes objects with load_state_dict(): set state.{name} instead")
        self._has_checkpoint = checkpoint is not None
        self._records = [it for it in self._records if it.step == step]
        records = {it.offer.load: it for it in self._records}
        offers: list[dict[int, _Offer]] = [{} for _ in range(dist.get_world_size())]
        dist.all_gather_object(offers, {load: it.offer for load, it in records.items()})
        loads = sorted({load for offer in offers for load in offer}, reverse=True)
        source = next((load for load in loads if _is_complete(_of(offers, load))), None)
        if source is not None:
            _fill(values, records.get(source), _of(offers, source), check)
            confirm_collectives(check)
        elif checkpoint is not None:
            step = checkpoint(**values)
        elif self.were_loaded:
            raise StateLostError(_explain(_of(offers, loads[0]) if loads else []))
        self._load = max(loads, default=0) + 1
        return step

    def confirm(self, names: tuple[str, ...], check: Callable[[], None]) -> None:
        """Release the values of earlier rounds when all workers have the new ones."""
        self.names = names
        _agree()
        confirm_collectives(check)
        if self._records:
            self._records.clear()
            heap.collect()  # modules refer to themselves, and the old ones hold the threads and sockets of their round
        self.were_loaded = True


def _of(offers: Sequence[dict[int, _Offer]], load: int) -> list[_Offer | None]:
    """Return what each worker has of the values of this `load`."""
    return [offer.get(load) for offer in offers]


def _is_complete(offers: Sequence[_Offer | None]) -> bool:
    return any(it.has_rest for it in offers if it) and not shards.incomplete(it.parts for it in offers if it)


def _explain(offers: Sequence[_Offer | None]) -> str:
    """Return the message for a state of which only these parts are left."""
    left = [it for it in offers if it]
    paths = shards.incomplete(it.parts for it in left)
    what = "the state that state.load() gave to earlier workers"
    if paths:
        others = f" and {len(paths) - 1} other tensors" if paths[1:] else ""
        what = f"{transfer.name_of(paths[0])}{others}, sharded over {left[0].mesh},"
    return (
        f"{what} cannot be restored, because no worker that is left has all parts: give state.load() a function that "
        "loads a checkpoint, or use a mesh in which each shard has a replica"
    )


def _record(values: dict[str, Any], load: int, step: int, *, has_rest: bool) -> _Record:
    """Keep these values without the objects that refer to process groups."""
    tensors: Tensors = {}
    sharded: Tensors = {}
    structure = transfer.split(_contents(values), tensors, sharded)
    mesh = str(next(iter(sharded.values())).device_mesh) if sharded else ""
    offer = _Offer(load, shards.parts_of(sharded), has_rest, mesh)
    with torch.no_grad():
        return _Record(offer, step, structure, tensors, {path: it.to_local() for path, it in sharded.items()})


def _contents(values: dict[str, Any]) -> dict[str, Any]:
    # detach() would give a sharded tensor the mesh that torch remembers, which may be one of another round.
    return {
        name: it.state_dict(keep_vars=True) if isinstance(it, torch.nn.Module) else it.state_dict()
        for name, it in values.items()
    }


def _fill(
    values: dict[str, Any], record: _Record | None, offers: Sequence[_Offer | None], check: Callable[[], None]
) -> None:
    """Fill new values from those that workers have kept. For `check` see share() in state.py."""
    for optimizer in _optimizers(values):
        _make_state(optimizer)
    places: Tensors = {}
    sharded: Tensors = {}
    transfer.split(_contents(values), places, sharded)
    parts = [it.parts if it else {} for it in offers]
    for path in {path for it in parts for path in it}:
        if path not in sharded:
            raise ValueError(f"{transfer.name_of(path)} is missing: give state.load() the same values in each round")
    device = default_device()
    source = next(rank for rank, it in enumerate(offers) if it and it.has_rest)
    route = transfer.Route(source, device, check)
    structure = transfer.send_structure(record.structure if record else None, route)
    own = record.tensors if record and dist.get_rank() == source else places
    tensors = transfer.send_tensors(structure, own, route, keeps=True)
    with torch.no_grad():
        shards.exchange(sharded, record.parts if record else {}, parts, route)
    contents = transfer.fill(structure, {**tensors, **sharded})
    for name, value in values.items():
        value.load_state_dict(contents[name])


def _make_state(optimizer: torch.optim.Optimizer) -> None:
    """Let a new optimizer make its tensors, as its first step does. All values are replaced afterwards."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if parameter.requires_grad:
                parameter.grad = torch.zeros_like(parameter)
    optimizer.step()
    optimizer.zero_grad()


def _optimizers(values: dict[str, Any]) -> list[torch.optim.Optimizer]:
    return [it for it in values.values() if isinstance(it, torch.optim.Optimizer)]


def _agree() -> None:
    """Return when all workers have called this. If it fails on one, it may have succeeded on another."""
    dist.all_reduce(torch.zeros(1, device="cpu").to(default_device()))
