"""What FSDP hides from `parameters()`: the flat parameters of FSDP1, and the gathered weights of both versions."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

from torch import Tensor
from torch.nn import Module

MARKS = ("_fsdp_flattened", "_is_flat_param")  # attributes of the parameters of FSDP1
LOCAL_MARKS = ("_local_shard", "_is_flat_param", "_local_tensor")  # of a parameter that keeps its elements elsewhere


def is_flat(value: object) -> bool:
    """Return whether this is a flat parameter of FSDP1."""
    return hasattr(value, "_is_flat_param")


def is_borrowed(value: object) -> bool:
    """Return whether this is a parameter that only shows a part of a flat one of FSDP1."""
    return hasattr(value, "_fsdp_flattened") and not is_flat(value)


def local_shard(tensor: Tensor) -> Tensor | None:
    """Return this rank's elements of a flat parameter. None: this is something else, or has had no forward pass."""
    return getattr(tensor, "_local_shard", None)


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


def _gathered(flat: Tensor | None) -> Tensor | None:
    found = (getattr(flat, it, None) for it in ("_full_param_padded", "_full_prec_full_param_padded"))
    return next((it for it in found if it is not None and (it.untyped_storage().nbytes() or not it.numel())), None)


def _class(name: str) -> Any:
    """Before torch 2.6, FSDP2 is in a private package."""
    packages = map(sys.modules.get, ("torch.distributed.fsdp", "torch.distributed._composable.fsdp"))
    return next((vars(it)[name] for it in packages if it is not None and name in vars(it)), ())


def reshard(model: Module) -> None:
    for it in model.modules():
        show_shards(it)
