"""The accelerators that torch does not call `cuda`, such as Intel's XPU, Gaudi and Ascend, and pinning for all."""

from __future__ import annotations

import os
from functools import cache
from typing import Any, Literal

import torch

from rdzv.compat import torch_private

WSL_DEVICE = "/dev/dxg"


def in_use() -> dict[str, Any]:
    """Return those of the `modules` that the script has initialised. A plugin that cannot report this counts too."""
    found = {}
    for kind, module in modules().items():
        is_used = getattr(module, "is_initialized", module.is_available)
        if is_used():
            found[kind] = module
    return found


def uses_gpu() -> bool:
    return bool(torch.cuda.is_initialized() or in_use())


def kernels() -> Literal["cpu", "gpu", "deterministic"]:
    """Return which rounding to expect. With `warn_only`, torch still runs its nondeterministic kernels."""
    if torch.are_deterministic_algorithms_enabled() and not torch.is_deterministic_algorithms_warn_only_enabled():
        return "deterministic"
    return "gpu" if uses_gpu() else "cpu"


def modules() -> dict[str, Any]:
    """Return torch's module for each type of device that it knows."""
    kinds = ("xpu", "hpu", "mtia", torch_private.plugin_device_type())
    known = vars(torch)
    return {kind: known[kind] for kind in kinds if hasattr(known.get(kind), "is_available")}


@cache
def may_pin() -> bool:
    """Return False under WSL2, where all pinned memory has a limit of about 1 GB that the script needs."""
    return not os.path.exists(WSL_DEVICE)
