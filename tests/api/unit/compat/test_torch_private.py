"""The private names of torch that the client uses exist in the installed version."""

import ast
import pkgutil
import re
from datetime import timedelta
from functools import reduce
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import rdzv
from rdzv.compat import torch_private
from tests.support.e2e.torch_version import TORCH

C10D = "torch.distributed.distributed_c10d"
# The first version that has the name. Names without a colon are attributes of the objects in `made`.
NAMES = {
    f"{C10D}:_world.pg_map": (2, 4),
    f"{C10D}:_world.pg_names": (2, 4),
    f"{C10D}:_get_default_store": (2, 4),
    f"{C10D}:_get_default_group": (2, 4),
    f"{C10D}:_world.group_count": (2, 4),
    f"{C10D}:_unregister_all_process_groups": (2, 4),
    f"{C10D}:_update_default_pg": (2, 4),
    f"{C10D}:_abort_process_group": (2, 6),
    f"{C10D}:_reconfigure": (2, 14),
    f"{C10D}:_get_reconfigure_handle": (2, 14),
    f"{C10D}:_register_pg_in_world": (2, 14),
    "torch.distributed:_register_comm_hook": (2, 4),
    "torch.distributed.tensor:DTensor._op_dispatcher.sharding_propagator.propagate_op_sharding.cache": (2, 9),
    "torch:_C._clear_DTensor_sharding_propagator_cache": (2, 13),
    "torch:_utils._flatten_dense_tensors": (2, 4),
    "torch.utils.data.dataloader:_BaseDataLoaderIter._next_index": (2, 4),
    "batches._dataset": (2, 4),
    "torch:_foreach_copy_": (2, 4),
    "torch.distributed.tensor:DTensor._local_tensor": (2, 5),
    "torch.distributed.tensor._random:_rng_tracker": (2, 5),
    "torch.distributed.fsdp:FSDPModule._get_fsdp_state": (2, 6),
    "batches._reset": (2, 4),
    "batches._auto_collation": (2, 4),
    "batches._pin_memory": (2, 4),
    "batches._next_data": (2, 4),
    "batches._num_yielded": (2, 4),
    "batches._shutdown_workers": (2, 4),
    "batches._index_sampler": (2, 4),
    "batches._num_workers": (2, 4),
    "batches._base_seed": (2, 4),
    "batches._persistent_workers": (2, 4),
    "batches._workers": (2, 4),
    "batches._shutdown": (2, 4),
    "batches._prefetch_factor": (2, 4),
    "batches._send_idx": (2, 4),
    "batches._rcvd_idx": (2, 4),
    "batches._worker_queue_idx_cycle": (2, 4),
    "batches._workers_status": (2, 4),
    "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter": (2, 4),
    "torch.utils.data._utils.fetch:_MapDatasetFetcher.fetch": (2, 4),
    "torch.utils.data._utils.fetch:_IterableDatasetFetcher.fetch": (2, 4),
    "torch.utils.data._utils.worker:_IterableDatasetStopIteration": (2, 4),
    "torch.utils.data._utils.worker:_worker_loop": (2, 4),
    "batches._collate_fn": (2, 4),
    "batches._worker_init_fn": (2, 4),
    "loader._index_sampler": (2, 4),
    "loader._iterator": (2, 4),
    "loader._IterableDataset_len_called": (2, 4),
    "torch.distributed:_compute_bucket_assignment_by_size": (2, 4),
    "wrapper._build_params_for_reducer": (2, 4),
    "wrapper.reducer._get_zeros_like_grad_buckets": (2, 4),
    "tensor._version": (2, 4),
    "tensor._backward_hooks": (2, 4),
    "tensor._post_accumulate_grad_hooks": (2, 4),
    "module._buffers": (2, 4),
    "module._modules": (2, 4),
    "module._parameters": (2, 4),
    "group._get_sequence_number_for_group": (2, 4),
    "wrapper._delay_all_reduce_params": (2, 4),
    "wrapper.reducer._rebuild_buckets": (2, 4),
    "wrapper.reducer._check_reducer_finalized": (2, 4),
    "wrapper.reducer.prepare_for_backward": (2, 4),
    "torch.distributed.checkpoint._async_process_executor:_CHECKPOINT_PROCESS": (2, 7),
    "scaler._per_optimizer_states": (2, 4),
    "group._get_backend": (2, 4),
    "group._device_types": (2, 4),
    "backend.options._timeout": (2, 4),
    "backend.options._devices": (2, 4),
    "torch.distributed:ProcessGroupGloo._Options": (2, 4),
    "wrapper._remove_autograd_hooks": (2, 4),
    "wrapper._has_rebuilt_buckets": (2, 4),
    "wrapper._comm_hooks": (2, 4),
    "wrapper._module_parameters": (2, 4),
    "wrapper._get_ddp_logging_data": (2, 4),
    "wrapper.logger.set_runtime_stats_and_log": (2, 4),
    "static_wrapper._static_graph_delay_allreduce_enqueued": (2, 4),
    "torch:_foreach_norm": (2, 4),
    "torch:_C._nn": (2, 4),
    "torch._dynamo.callback:on_compile_start": (2, 4),
    "torch.utils._python_dispatch:TorchDispatchMode": (2, 4),
    "torch.utils._python_dispatch:_disable_current_modes": (2, 4),
    "torch.utils.data._utils.signal_handling:_set_worker_signal_handlers": (2, 4),
    "torch.distributed._composable_state:_module_state_mapping": (2, 4),
    "torch:_C._distributed_c10d._dump_fr_trace_json": (2, 8),
    "tensor._base": (2, 4),
    "tensor._indices": (2, 4),
    "tensor._values": (2, 4),
    "module._forward_hooks": (2, 4),
    "module._forward_pre_hooks": (2, 4),
    "module._backward_pre_hooks": (2, 4),
    "module._non_persistent_buffers_set": (2, 4),
    "lazy._initialize_hook": (2, 4),
    "scaler._scale": (2, 4),
    "scaler._growth_tracker": (2, 4),
    "scaler._get_growth_tracker": (2, 4),
    # outside of a worker
    f"{C10D}:_new_process_group_helper": (2, 4),
    "torch.numa.binding:_get_logical_cpus_to_bind_to": (2, 9),
    "torch:_C._get_privateuse1_backend_name": (2, 4),
    "torch:_C._c10d_init": (2, 4),
    "torch:_C._distributed_c10d.TCPStore": (2, 4),
    "torch:_logging._init_logs": (2, 4),
    "torch._dynamo.package:DiskDynamoCache": (2, 9),
    "torch._dynamo.package:DynamoCache": (2, 9),
    "torch._dynamo.package:cache_dir": (2, 13),
    "torch.distributed.rendezvous:_create_c10d_store": (2, 4),
    "agent._remaining_restarts": (2, 4),
    "disabled._torchdynamo_disable": (2, 4),
}
# Only a running training, or one on a GPU, has these. So the test looks for them in the source of torch.
IN_SOURCE = {
    "_dynamo/eval_frame.py": ("_orig_mod", "skip_code"),
    "_inductor/runtime/triton_heuristics.py": ("_inductor", "recheck_autotune_cache", "save_cache_hook"),
    "_functorch/config.py": ("_functorch",),
    "optim/lr_scheduler.py": ("_step_count",),
    "distributed/algorithms/join.py": ("_enable",),
    "distributed/pipelining/stage.py": ("_inference",),
    "distributed/checkpoint/_async_process_executor.py": ("_save_process",),
    "distributed/fsdp/fully_sharded_data_parallel.py": ("_handle", "_fsdp_wrapped_module"),
    "distributed/algorithms/_checkpoint/checkpoint_wrapper.py": ("_checkpoint_wrapped_module",),
    "distributed/fsdp/_flat_param.py": (
        *("_params", "_local_shard", "_is_flat_param", "_fsdp_flattened"),
        *("_full_param_padded", "_full_prec_full_param_padded"),
    ),
    "distributed/fsdp/_fully_shard/_fsdp_state.py": ("_fsdp_param_group",),
    "distributed/fsdp/_fully_shard/_fsdp_param.py": ("_unsharded_param",),
}
IN_SOURCE_SINCE = {
    "recheck_autotune_cache": (2, 8),
    "_inference": (2, 6),
    "_save_process": (2, 7),
    "_fsdp_param_group": (2, 6),
    "_unsharded_param": (2, 6),
}
# The code does without these: only some versions have them, or only torchdata or the backend for NCCL.
OPTIONAL = {
    "_dump_nccl_trace_json",
    "_tensor",
    "_composable",
    "_fsdp_param_groups",
    "_sampler_iter_yielded",
    "_comm_ptr",
    "_hooks",
}
OPTIONAL |= {"_snapshot", "_worker_snapshots", "_snapshot_step", "_steps_since_snapshot", "_iterator_finished"}


@pytest.fixture(scope="module")
def made():
    from torch.distributed.elastic.agent.server.api import WorkerSpec
    from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
    from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs
    from torch.distributed.elastic.rendezvous.static_tcp_rendezvous import StaticTCPRendezvous

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    spec = WorkerSpec("role", 1, StaticTCPRendezvous("localhost", 1, 0, 1, "job", 1), entrypoint="true")
    found = {
        "batches": iter(torch.utils.data.DataLoader([1], num_workers=1)),
        "loader": torch.utils.data.DataLoader([1]),
        "tensor": torch.ones(1),
        "module": torch.nn.Linear(1, 1),
        "lazy": torch.nn.LazyLinear(1),
        "scaler": torch.amp.GradScaler("cpu"),
        "group": dist.group.WORLD,
        "backend": dist.group.WORLD._get_backend(torch.device("cpu")),
        "wrapper": torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1)),
        "static_wrapper": torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1), static_graph=True),
        "agent": LocalElasticAgent(spec, DefaultLogsSpecs(log_dir="/dev/null")),
        "disabled": torch.compiler.disable(lambda: None),
    }
    yield found
    found.clear()
    dist.destroy_process_group()


def test_the_installed_torch_has_every_private_name(made):
    missing = []
    for name in (name for name, since in NAMES.items() if since <= TORCH):
        try:
            if ":" in name:
                pkgutil.resolve_name(name)
            else:
                first, *rest = name.split(".")
                reduce(getattr, rest, made[first])
        except (AttributeError, ImportError):
            missing.append(name)
    assert missing == []


def test_a_group_on_the_devices_of_the_default_one_starts_no_thread_that_polls(made):
    def polling_threads():
        return sum("gloo_tcp_loop" in (task / "comm").read_text() for task in Path("/proc/self/task").iterdir())

    before = polling_threads()
    group = torch_private.gloo_group(dist.HashStore(), 0, 1, timedelta(seconds=60), torch_private.gloo_devices())
    group.allreduce([torch.ones(1)]).wait()
    assert polling_threads() == before


def test_the_source_of_the_installed_torch_has_the_other_ones():
    folder = Path(torch.__file__).parent
    due = [(file, it) for file, names in IN_SOURCE.items() for it in names if IN_SOURCE_SINCE.get(it, ()) <= TORCH]
    assert [it for file, it in due if it not in (folder / file).read_text()] == []


def test_the_lists_have_every_private_name_of_rdzv_compat():
    listed = {part for name in NAMES for part in name.replace(":", ".").split(".")}.union(OPTIONAL, *IN_SOURCE.values())
    listed |= {"_getframe", "_current_frames", "_target", "_worker", "_wrapper"}  # of CPython; see test_cpython.py
    paths = (it for it in (Path(rdzv.__file__).parent / "compat").glob("*.py") if it.stem != "library_private")
    nodes = [node for it in paths for node in ast.walk(ast.parse(it.read_text()))]
    used = [it.attr for it in nodes if isinstance(it, ast.Attribute) and ast.unparse(it.value) != "self"]
    used += (it.value for it in nodes if isinstance(it, ast.Constant) and isinstance(it.value, str))
    used += (it.module for it in nodes if isinstance(it, ast.ImportFrom))
    parts = {part for it in used if re.fullmatch(r"[\w.]+", it) for part in it.split(".")}
    assert {it for it in parts if re.match("_[a-zA-Z]", it)} - listed == set()
