"""What FSDP hides from `parameters()`: the flat parameters of FSDP1, and the gathered weights of both versions."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

from torch import Tensor
from torch.nn import Module

from rdzv.state import tensors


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
    return next(filter(tensors.is_readable, found), None)


def _class(name: str) -> Any:
    """Before torch 2.6, FSDP2 is in a private package."""
    packages = map(sys.modules.get, ("torch.distributed.fsdp", "torch.distributed._composable.fsdp"))
    return next((vars(it)[name] for it in packages if it is not None and name in vars(it)), ())


def reshard(model: Module) -> None:
    for it in model.modules():
        show_shards(it)
