"""Every private name of torch that this folder uses. tests/unit/test_torch_private.py resolves them."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d


def version(tensor: torch.Tensor) -> int:
    """Return a number that grows when a tensor is changed in place. Changes through `.data`, and those of BatchNorm's
    statistics, do not count."""
    return 0 if tensor.is_inference() else int(tensor._version)


def buffers(module: torch.nn.Module) -> dict[str, torch.Tensor | None]:
    """Return a module's own buffers, also those that are None."""
    return module._buffers  # type: ignore[no-any-return]


def forget_unscaling(value: object) -> None:
    """If this is a GradScaler, let it forget that it has unscaled the gradients of the present step."""
    getattr(value, "_per_optimizer_states", {}).clear()


def all_groups() -> list[Any]:
    """Return all process groups of this process."""
    return list(c10d._world.pg_map) if dist.is_initialized() else []


def set_group_count(count: int) -> None:
    """Set the number that names the next process group."""
    c10d._world.group_count = count


def cuda_backend(group: Any) -> Any:
    """Return the backend of a group for GPUs. None: it has none."""
    try:
        return group._get_backend(torch.device("cuda"))
    except RuntimeError:
        return None


def abort_nccl(group: Any) -> None:
    """Abort the NCCL communicators of a group, if it has any."""
    backend = cuda_backend(group)
    abort = getattr(backend, "abort", None) or getattr(backend, "_shutdown", None)  # before torch 2.6
    if abort is not None:
        with suppress(RuntimeError):  # it is gloo's, which some versions cannot abort
            abort()


def abort_all_groups() -> None:
    """Destroy all groups without waiting for their collectives. Does nothing before torch 2.6."""
    with suppress(AttributeError, RuntimeError):
        c10d._abort_process_group()


def forget_meshes() -> None:
    """Let torch forget the meshes of its operations on sharded tensors (DTensors). Otherwise, the result of an
    operation can belong to the mesh of an earlier round, if that had an equal one."""
    with suppress(KeyError, AttributeError):  # most scripts do not need this, so a new torch must not end them here
        propagator = sys.modules["torch.distributed.tensor"].DTensor._op_dispatcher.sharding_propagator
        propagator.propagate_op_sharding.cache.cache_clear()
        torch._C._clear_DTensor_sharding_propagator_cache()  # in newer versions


def can_reconfigure() -> bool:
    return hasattr(c10d, "_reconfigure")


def reconfigure_handle(group: Any) -> str:
    """Return the address under which other members find this one."""
    return c10d._get_reconfigure_handle(group)  # type: ignore[no-any-return]


def reconfigure(group: Any, uuid: int, handles: Sequence[str], timeout: timedelta) -> None:
    """Connect a group to these members."""
    c10d._reconfigure(uuid, handles, group, timeout).wait()


def make_default(group: Any, store: Any) -> None:
    """Register a group of gloo as `init_process_group` does. `new_group` will use this store."""
    c10d._register_pg_in_world(
        group,
        backend_name="gloo",
        store=store,
        group_name=group.group_name,
        backend_config=str(dist.BackendConfig("gloo")),
        rank_mapping={rank: rank for rank in range(group.size())},
        add_to_default_tag=True,
    )
    c10d._update_default_pg(group)
    set_group_count(1)


def reset_wrapper(wrapper: Any) -> None:
    """Make a DDP wrapper of the default group communicate like a new one.

    DDP puts its gradients into other buckets after its first step. Its messages would not fit those of a new worker,
    and gloo aborts the process then.
    """
    wrapper._remove_autograd_hooks()
    wrapper.__setstate__({"require_forward_param_sync": True, "_has_rebuilt_buckets": False})  # makes a new reducer
    wrapper._static_graph_delay_allreduce_enqueued = False
    for hook, state in wrapper._comm_hooks:
        dist._register_comm_hook(wrapper.reducer, state, hook)
