"""What FSDP hides from `parameters()`: the flat parameters of FSDP1, and the gathered weights of both versions."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from rdzv.state import shards, tensors


def flat_of(value: object) -> Any:
    """Return the flat parameter of a wrapper of FSDP1. None: this is something else, or has no weights."""
    is_wrapper = issubclass(type(value), _class("FullyShardedDataParallel"))
    return getattr(vars(value).get("_handle"), "flat_param", None) if is_wrapper else None


def lenders(layers: Iterable[Module]) -> dict[int, Tensor]:
    """Return the flat parameters, by the id of each parameter that shows a part of one."""
    return {id(it): flat for flat in map(flat_of, layers) if flat is not None for it in flat._params or ()}


def show_shards(value: Any) -> None:
    """After a forward pass without a backward pass, the root of FSDP2 has whole copies in the place of its shards."""
    if issubclass(type(value), _class("FSDPModule")):
        value.reshard()


def drop_gathered(layers: Iterable[Module]) -> None:
    """Let the next forward pass gather the weights again. Call this when their shards are overwritten."""
    for it in layers:
        show_shards(it)
        if _gathered(flat_of(it)) is not None:
            it._handle.reshard(True)


class GatheredWeights:
    """Finds layers that compute with other weights than their shards. Make it while they show their shards."""

    def __init__(self, layers: Mapping[str, Module]) -> None:
        self._wrappers = {name: it for name, it in layers.items() if flat_of(it) is not None}
        self._shards = [
            (name, layer, key, it)
            for name, layer in layers.items()
            for key, it in layer._parameters.items()
            if shards.is_chunk(it)
        ]

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def first_stale(self) -> str | None:
        """Return the name of such a layer. This waits for a GPU if any weights are gathered."""
        return next((name for name, own, used in self._pairs() if not tensors.same_bits(own.to(used), used)), None)

    def _pairs(self) -> Iterator[tuple[str, Tensor, Tensor]]:
        for name, it in self._wrappers.items():
            if (whole := _gathered(flat := flat_of(it))) is not None:
                yield name, shards.local_of(flat), whole.chunk(it.world_size)[it.rank]
        for name, layer, key, it in self._shards:
            if tensors.is_readable(whole := layer._parameters.get(key)) and whole.shape == it.shape:
                shard = shards.shard_of(key, it)
                yield name, shard.local, whole[tuple(slice(*ends) for ends in shard.region or ())]


def _gathered(flat: Tensor | None) -> Tensor | None:
    found = (getattr(flat, it, None) for it in ("_full_param_padded", "_full_prec_full_param_padded"))
    return next(filter(tensors.is_readable, found), None)


def _class(name: str) -> Any:
    """Before torch 2.6, FSDP2 is in a private package."""
    packages = map(sys.modules.get, ("torch.distributed.fsdp", "torch.distributed._composable.fsdp"))
    return next((vars(it)[name] for it in packages if it is not None and name in vars(it)), ())
