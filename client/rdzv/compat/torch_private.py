"""The private names of torch that a recovery uses, but for loaders.

tests/api/unit/compat/test_torch_private.py resolves them.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from itertools import chain
from operator import attrgetter, methodcaller
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d
from torch.utils import _python_dispatch

from rdzv.compat import patching

CHILDREN = "_modules"  # the attribute of a module that has them
REGISTRIES = ("_parameters", "_buffers", CHILDREN)
COMPILED = "_orig_mod"  # the module inside the wrapper of torch.compile
COUNTERS = ("_step_count", "_growth_tracker")  # keys in the states of a scheduler and of a GradScaler
OF_OPERATORS = ("torch", "torch._C._nn")  # their modules
OF_COMPILER = "torch._dynamo."  # its modules begin with this
HOOKS_OF_LAYER = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
HOOKS_OF_WEIGHT = ("_backward_hooks", "_post_accumulate_grad_hooks")
_AVERAGING_HOOKS = ("ddp_comm_hooks.default_hooks", "ddp_comm_hooks.powerSGD_hook")
_VERSION = attrgetter("_version")

DispatchMode, without_dispatch_modes = _python_dispatch.TorchDispatchMode, _python_dispatch._disable_current_modes
sparse_indices, sparse_values = methodcaller("_indices"), methodcaller("_values")  # also if it is not coalesced
local_of_distributed = attrgetter("_local_tensor")
base_of = attrgetter("_base")  # the tensor whose view this is, or None

COMPILERS = ("torch._inductor.", "torch._dynamo.", "torch._functorch.")  # these begin the names of their modules


def version(tensor: torch.Tensor) -> int:
    """Return a number that grows when a tensor is changed in place. Changes through `.data`, and those of BatchNorm's
    statistics, do not count."""
    return 0 if tensor.is_inference() else int(tensor._version)


def stamp(tensor: torch.Tensor) -> tuple[int, int]:
    """Return the address and the version of a plain tensor."""
    try:
        return tensor.data_ptr(), tensor._version
    except RuntimeError:  # it was made in inference mode
        return tensor.data_ptr(), 0


# These run in each step, where the public functions take up to ten times as long.


def stamps(tensors: Sequence[torch.Tensor]) -> tuple[list[int], list[int]]:
    """Return the addresses and the versions of plain tensors."""
    return list(map(torch.Tensor.data_ptr, tensors)), versions(tensors)


def versions(tensors: Sequence[torch.Tensor]) -> list[int]:
    try:
        return list(map(_VERSION, tensors))
    except RuntimeError:  # one was made in inference mode
        return list(map(version, tensors))


def flat_copy(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the elements of plain tensors of one type and device in one new tensor."""
    flat: torch.Tensor = torch._utils._flatten_dense_tensors(tensors)
    return flat.clone() if len(tensors) == 1 else flat


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Return the local tensor of a DTensor, or any other tensor itself."""
    found: torch.Tensor = getattr(tensor, "_local_tensor", tensor)
    return found


def distributed_like(tensor: Any, dtype: torch.dtype, form: tuple[list[int], list[int | None]] | None) -> Any:
    """Return a DTensor of zeros on the mesh of another one. `form`: its shape, and the dimension that each dimension
    of the mesh cuts. None: as in the other one."""
    if form is None:
        return torch.zeros_like(tensor, dtype=dtype, requires_grad=False)
    module = sys.modules.get("torch.distributed._tensor") or sys.modules["torch.distributed.tensor"]
    placements = [module.Replicate() if it is None else module.Shard(it) for it in form[1]]
    return module.zeros(form[0], dtype=dtype, device_mesh=tensor.device_mesh, placements=placements)


def copy_all(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    """Overwrite plain tensors of one type, without the GIL. This does not wait for a GPU."""
    torch._foreach_copy_(targets, sources, non_blocking=True)


def norms(tensors: Sequence[torch.Tensor], order: float) -> Sequence[torch.Tensor]:
    return torch._foreach_norm(tensors, order)  # type: ignore[no-any-return]


def modules(model: torch.nn.Module) -> list[torch.nn.Module]:
    """Return a module and all modules in it."""
    found, seen = [model], {id(model), id(None)}
    for module in found:
        if children := module._modules:
            for child in children.values():
                if (key := id(child)) not in seen:
                    seen.add(key)
                    found.append(child)
    return found


def parameters(modules: Sequence[torch.nn.Module]) -> list[torch.Tensor]:
    """Return the modules' own parameters."""
    return [it for module in modules for it in module._parameters.values() if it is not None]


def registries(modules: Sequence[torch.nn.Module]) -> list[Any]:
    """Return the dictionaries in which the modules keep their modules and parameters."""
    return [it for module in modules for it in (module._modules, module._parameters)]


def buffers(modules: Sequence[torch.nn.Module]) -> list[tuple[torch.nn.Module, str, Any]]:
    """Return the modules' own buffers, also those that are None."""
    return [(module, name, it) for module in modules if module._buffers for name, it in module._buffers.items()]


WRAPPED_CHILDREN = ("_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module")


def children_of(module: torch.nn.Module) -> dict[str, torch.nn.Module]:
    """Unlike `named_children`, this has a shared layer under each of its names."""
    return {name: child for name, child in module._modules.items() if child is not None}


def buffer_places(module: torch.nn.Module) -> list[tuple[dict[str, Any], str, bool]]:
    """Return the dictionary and the name of each of a module's own buffers, and whether `state_dict()` has it."""
    return [(module._buffers, name, name not in module._non_persistent_buffers_set) for name in module._buffers]


def is_lazy(module: torch.nn.Module) -> bool:
    """Return whether a module will make its weights in its first forward pass."""
    return "_initialize_hook" in vars(module)


def has_hooks(attribute: str) -> bool:
    """Return whether torch keeps hooks in an attribute of this name."""
    return "_hooks" in attribute


def sharded_layers() -> torch.nn.Module:
    """Return a module with all layers of this process that FSDP2 shards."""
    from torch.distributed._composable_state import _module_state_mapping

    return torch.nn.ModuleList(list(_module_state_mapping))


def gathered_weights(model: torch.nn.Module) -> dict[int, torch.Tensor]:
    """Return the weights with which FSDP2 computes, by the id of their shards. The first forward pass makes them."""
    states = [it._get_fsdp_state() for it in model.modules() if hasattr(type(it), "_get_fsdp_state")]
    groups = [group for it in states for group in getattr(it, "_fsdp_param_groups", None) or [it._fsdp_param_group]]
    weights = [it for group in groups if group is not None for it in group.fsdp_params]
    return {id(it.sharded_param): it._unsharded_param for it in weights if hasattr(it, "_unsharded_param")}


def collectives() -> int:
    """Return how many collectives the default process group has begun. 0: there is none, or it does not count them."""
    with suppress(RuntimeError, AttributeError):
        return int(dist.group.WORLD._get_sequence_number_for_group())
    return 0


def collectives_by_group() -> dict[str, int]:
    """Return how many collectives each process group has begun, by its name. Any thread may call this."""
    found = {}
    for group, name in list(c10d._world.pg_names.items()):
        with suppress(RuntimeError, AttributeError):
            found[name] = int(group._get_sequence_number_for_group())
    return found


def default_store() -> Any:
    """Return the store of the default process group."""
    return c10d._get_default_store()


def sorts_buckets_on_cpu(wrapper: Any) -> bool:
    """Return whether a DDP wrapper will sort its buckets, and a backward pass has no other effect on it."""
    if wrapper.device_type != "cpu" or wrapper._has_rebuilt_buckets:
        return False
    if wrapper.find_unused_parameters or wrapper.static_graph or wrapper.mixed_precision is not None:
        return False
    has_state = any(not isinstance(state, dist.ProcessGroup | None) for _, state in wrapper._comm_hooks)
    has_hooks = any(it._backward_hooks or it._post_accumulate_grad_hooks for it in wrapper.module.parameters())
    is_sparse = any(getattr(module, "sparse", False) is True for module in wrapper.module.modules())
    return not (has_state or has_hooks or is_sparse or wrapper._delay_all_reduce_params)


def sort_buckets(wrapper: Any) -> bool:
    """Let a DDP wrapper sort its buckets now, as its next forward pass would. Return False if it has not had a backward
    pass."""
    wrapper._has_rebuilt_buckets = has_sorted_buckets(wrapper) or wrapper.reducer._rebuild_buckets()
    return has_sorted_buckets(wrapper)


def has_sorted_buckets(wrapper: Any) -> bool:
    return bool(wrapper._has_rebuilt_buckets)


def replicated_weights(wrapper: Any) -> list[torch.Tensor]:
    """Return the parameters whose gradients a DDP wrapper averages over all ranks."""
    if "reducer" not in vars(wrapper) or wrapper.process_group.size() != dist.get_world_size():
        return []
    return [it for it in wrapper._module_parameters if it.requires_grad]


def has_finished_reduction(wrapper: Any) -> bool:
    """Return False if a DDP wrapper has got some gradients of its last forward pass, and still waits for others."""
    try:
        wrapper.reducer._check_reducer_finalized()
    except RuntimeError:
        return False
    return True


def has_averaged(wrapper: Any) -> bool:
    """Return whether a DDP wrapper is known to give all ranks the same gradients for its last forward pass."""
    modules = (getattr(hook, "__module__", None) or "" for hook, _ in wrapper._comm_hooks)
    return bool(wrapper.require_forward_param_sync) and all(module.endswith(_AVERAGING_HOOKS) for module in modules)


def bucket_layout(wrapper: Any) -> list[list[int]]:
    """Return the numbers of the parameters in each bucket of a DDP wrapper. It needs their memory for a moment."""
    parameters, are_sparse = wrapper._build_params_for_reducer()
    if any(are_sparse):  # torch lists such buckets only in its statistics
        wrapper.logger.set_runtime_stats_and_log()
        listed = wrapper._get_ddp_logging_data().get("rebuilt_per_bucket_param_indices", "")
        return [list(map(int, it.split())) for it in listed.split(",") if it]
    numbers = {id(it): at for at, it in enumerate(parameters)}
    buckets = wrapper.reducer._get_zeros_like_grad_buckets()
    return [[numbers.get(id(it), -1) for it in bucket.parameters()] for bucket in buckets]


def put_bucket_layout(wrapper: Any, layout: list[list[int]]) -> None:
    """Give a DDP wrapper that has had no backward pass these buckets, if they have its parameters."""
    parameters, _ = wrapper._build_params_for_reducer()
    if sorted(chain(*layout)) != list(range(len(parameters))) or wrapper._has_rebuilt_buckets:
        return
    buckets = layout[::-1], [wrapper.bucket_bytes_cap] * len(layout)
    with patching.replace(dist, "_compute_bucket_assignment_by_size", lambda *_: buckets):
        wrapper._remove_autograd_hooks()
        wrapper.__setstate__({"process_group": wrapper.process_group})  # makes a new reducer
    for hook, state in wrapper._comm_hooks:
        dist._register_comm_hook(wrapper.reducer, state, hook)


def end_checkpoint_process() -> None:
    """End the process of `dcp.async_save`, whose own process group has the workers of the last round. torch starts
    another one for the next checkpoint."""
    executor: Any = sys.modules.get("torch.distributed.checkpoint._async_process_executor")
    if (helper := getattr(executor, "_CHECKPOINT_PROCESS", None)) is not None:
        executor._CHECKPOINT_PROCESS = None
        helper._save_process.kill()
        helper._save_process.join()


def random_states_of_dtensor() -> dict[str, torch.Tensor]:
    """Return the states that random operations on DTensors use, to read or change. Up to torch 2.8, they are not those
    of the GPU's generator. Empty: there are none."""
    module = sys.modules.get("torch.distributed.tensor._random") or sys.modules.get("torch.distributed._tensor.random")
    return getattr(getattr(module, "_rng_tracker", None), "rng_states", {})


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


def forget_all_groups() -> None:
    """Let torch forget all groups, without a call of their backends."""
    world = c10d._world
    c10d._update_default_pg(None)
    for registry in (world.pg_map, world.pg_names, world.pg_group_ranks, world.pg_backend_config, world.pg_to_tag):
        registry.clear()
    world.tags_to_pg.clear()
    c10d._unregister_all_process_groups()


def nccl_error(group: Any) -> str:
    """Return which error the watchdog of a group has found. Empty: none, or torch is older than 2.7."""
    error = getattr(_unwrapped(group), "get_error", None)
    kind = error().name if error is not None else "SUCCESS"
    if kind == "TIMEOUT":
        return "Watchdog caught collective operation timeout"
    return "" if kind == "SUCCESS" else f"NCCL communicator encountered error: {kind}"


def is_aborted(group: Any) -> bool:
    """Return whether a communicator of the backend up to torch 2.14 was aborted. `nccl_error` does not show that."""
    try:
        getattr(_unwrapped(group), "_comm_ptr", int)()
    except RuntimeError as error:
        return "aborted" in str(error)
    return False


def nccl_collectives(group: Any) -> int:
    """Return how many collectives a group has begun on GPUs."""
    backend = _unwrapped(group)
    return int(backend._get_sequence_number_for_group()) if "NCCL" in type(backend).__name__ else 0


def _unwrapped(group: Any) -> Any:
    """TORCH_DISTRIBUTED_DEBUG=DETAIL wraps each backend."""
    return getattr(backend := cuda_backend(group), "wrapped_pg", backend)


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


def gloo_devices() -> list[Any]:
    """Return those of the default group. Empty: there is none, or it does not use gloo on the CPU."""
    with suppress(ValueError, RuntimeError, AttributeError):
        backend = c10d._get_default_group()._get_backend(torch.device("cpu"))
        if isinstance(backend, dist.ProcessGroupGloo):
            return list(backend.options._devices[:1])
    return []


def gloo_group(store: Any, rank: int, size: int, timeout: timedelta, devices: list[Any]) -> Any:
    """Return a new group of gloo on these devices. Without any, it makes its own."""
    if not devices:
        return dist.ProcessGroupGloo(store, rank, size, timeout)
    options = dist.ProcessGroupGloo._Options()
    options._devices = devices
    options._timeout = timeout
    return dist.ProcessGroupGloo(store, rank, size, options)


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


def scaler_state(scaler: Any) -> dict[str, Any]:
    """Return the `state_dict()` of a GradScaler without a wait for its GPU. Two of its numbers may then be tensors."""
    scale, tracker = vars(scaler).get("_scale"), vars(scaler).get("_growth_tracker")
    if scale is None or tracker is None or scale.is_cpu:
        return dict(scaler.state_dict())
    twin = object.__new__(type(scaler))
    vars(twin).update(vars(scaler), get_scale=scale.clone, _get_growth_tracker=tracker.clone)
    return dict(twin.state_dict())


def load_scaler_state(scaler: Any, state: dict[str, Any]) -> None:
    """Load a result of `scaler_state`."""
    lazy = (name for name in ("scale", "_growth_tracker") if torch.is_tensor(state.get(name)))
    scaler.load_state_dict(state | {name: state[name].item() for name in lazy})


def drop_empty_hooks(weight: torch.Tensor) -> None:
    """Call this after removing a weight's hook. Each backward pass would still take the GIL for the empty table."""
    if not weight._backward_hooks:
        weight._backward_hooks = None


def has_compiled_backward() -> bool:
    """Return whether compiled autograd has run. Its graphs depend on the hooks of the weights."""
    counters = getattr(sys.modules.get("torch._dynamo.utils"), "counters", {})
    return bool(counters.get("compiled_autograd"))


def plugin_device_type() -> str:
    """Return the name that a plugin has given to its type of device, such as `npu`."""
    return str(torch._C._get_privateuse1_backend_name())
