"""Kernels that compute, for the stand-in GPUs. A worker calls `install()` before it uses a GPU.

Device memory is host memory, so torch's kernel for the CPU can do the work in place, once the stream is idle. Copies
and collectives stay asynchronous, but kernels do not: they show no race of their own.
"""

import contextlib
import ctypes
import functools
import os
import threading
import time
import warnings

import torch
from torch.utils._pytree import tree_leaves, tree_map

from rdzv.rescue.worker.guards import speed_probe

_process = ctypes.CDLL(None)
_library = torch.library.Library("aten", "IMPL")
_captured = []  # graphs call these functions
_generator_lock = threading.Lock()
# These only manage memory, or call the runtime.
_WITHOUT_KERNEL = ("empty", "resize_", "set_", "is_", "record_stream", "_local_scalar", "_pin_", "_efficientzero")
_WITHOUT_KERNEL += ("_reshape_alias", "_fused_sdp_choice", "_foreach_copy")
_WITH_HOST_RESULTS = ("equal", "nonzero", "masked_select", "unique", "_unique")  # a value or a shape, so they wait
_WITH_HOST_ARGUMENTS = ("index", "_index_put", "_foreach_addc")


def waits():
    """Return how often this thread has blocked for the GPU, in a copy or a synchronisation."""
    return _process.stand_in_waits()


def install():
    """Do nothing on real GPUs."""
    if "STAND_IN_HOST" not in os.environ:
        return
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about each replaced kernel
        for entry in torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"):
            name, _, overload = entry.removeprefix("aten::").partition(".")
            if "::" in name or name == "copy_" or name.startswith(_WITHOUT_KERNEL):
                continue
            operator = getattr(getattr(torch.ops.aten, name), overload or "default")
            if not operator.is_view and torch.Tag.inplace_view not in operator.tags:
                _library.impl(operator, functools.partial(_launch, operator), "CUDA", allow_override=True)
        copy = functools.partial(_copy, torch.library.get_kernel("aten::copy_", "CUDA"))
        _library.impl("copy_", copy, "CUDA", with_keyset=True, allow_override=True)
        _library.impl("_foreach_copy_", _copy_each, "CUDA", allow_override=True)
    speed_probe.GPU_SIDE = 16  # a CPU would need minutes for the real one
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)


def _copy(stock, keys, target, source, non_blocking=False):
    """torch needs a kernel only to convert or rearrange within a GPU."""
    is_block = target.is_contiguous() and source.is_contiguous()
    if source.is_cuda and target.is_cpu and not non_blocking:
        while not torch.cuda.current_stream(source.device).query():  # `call_boxed` would wait with the GIL
            time.sleep(0.0002)
    if target.device != source.device or (is_block and target.dtype == source.dtype and target.shape == source.shape):
        return stock.call_boxed(keys, target, source, non_blocking)
    return _launch(torch.ops.aten.copy_.default, target, source)


def _copy_each(targets, sources, non_blocking=False):
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source, non_blocking)


def _alias(tensor):
    """Return a tensor of the CPU with the same memory."""
    alias = torch.empty(0, dtype=tensor.dtype, device="cpu")
    if not tensor.numel():
        return alias.new_empty(tensor.shape)
    memory = tensor.untyped_storage()
    memory = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), alias.device, memory.nbytes())
    return alias.set_(memory, tensor.storage_offset(), tensor.shape, tensor.stride())


def _launch(operator, /, *arguments, **named):
    with torch._C.DisableTorchFunction():
        given = tree_leaves((arguments, named))
        gpu = _device_of(operator, given)
        aliases = {it: _alias(it) for it in given if torch.is_tensor(it) and it.is_cuda}

        def for_cpu(value):
            if torch.is_tensor(value):
                return aliases.get(value, value)
            return {torch.device: torch.device("cpu"), torch.Generator: None}.get(type(value), value)

        def for_gpu(value):
            if not torch.is_tensor(value):
                return value
            if (found := next((it for it, alias in aliases.items() if alias is value), None)) is None:
                found = torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device=gpu)
                _alias(found).copy_(value)
            return found

        _wait_for_turn(operator, gpu)
        is_random = torch.Tag.nondeterministic_seeded in operator.tags
        kernel = functools.partial(operator, *tree_map(for_cpu, arguments), **tree_map(for_cpu, named))
        generators = [value for value in given if isinstance(value, torch.Generator)]
        drawing = functools.partial(_drawing, gpu, generators) if is_random else contextlib.nullcontext
        if torch.cuda.is_current_stream_capturing():
            return _capture(kernel, drawing, list(aliases.values()), for_gpu)
        with drawing():
            result = kernel()
        for tensor, alias in aliases.items():
            if alias.shape != tensor.shape:  # an `out=` that the kernel has resized
                _alias(tensor.resize_(alias.shape)).copy_(alias)
        return tree_map(for_gpu, result)


def _wait_for_turn(operator, gpu):
    if error := _process.stand_in_launch(ctypes.c_void_p(torch.cuda.current_stream(gpu).cuda_stream)):
        raise RuntimeError(f"CUDA error: {error}")
    if operator.__name__.startswith(_WITH_HOST_RESULTS):
        torch.cuda.current_stream(gpu).synchronize()


def _capture(kernel, drawing, inputs, for_gpu):
    """Add a kernel to the graph, and return its outputs. It runs once to show their shapes, and that is taken back."""
    memories = [tensor.untyped_storage() for tensor in inputs] if kernel.func._schema.is_mutable else []
    contents = [memory.clone() for memory in memories]
    with torch.random.fork_rng(devices=[]):
        result = tree_map(for_gpu, kernel())
    for memory, content in zip(memories, contents, strict=True):
        memory.copy_(content)
    outputs = [_alias(tensor) for tensor in tree_leaves(result) if torch.is_tensor(tensor)]

    @ctypes.CFUNCTYPE(None)
    def replay():
        with drawing():
            for output, value in zip(outputs, filter(torch.is_tensor, tree_leaves(kernel())), strict=True):
                output.copy_(value)

    _captured.append(replay)
    _process.stand_in_capture_kernel(ctypes.c_void_p(torch.cuda.current_stream().cuda_stream), replay)
    return result


def _device_of(operator, given):
    """As on a GPU, only a scalar may be on the host."""
    takes_host = operator.__name__.startswith(_WITH_HOST_ARGUMENTS)
    tensors = filter(torch.is_tensor, given)
    devices = {it.device for it in tensors if it.is_cuda or (it.ndim and it.numel() and not takes_host)}
    if len(devices) > 1:
        raise RuntimeError(f"Expected all tensors to be on the same device, but {operator} got {devices}")
    device = devices.pop() if devices else next(it for it in given if isinstance(it, torch.device))
    return torch.device("cuda", torch.cuda.current_device() if device.index is None else device.index)


@contextlib.contextmanager
def _drawing(gpu, given):
    """Let random numbers depend only on the seed and the offset of the GPU's generator, as Philox does."""
    generator = next((it for it in given if isinstance(it, torch.Generator)), torch.cuda.default_generators[gpu.index])
    with _generator_lock, torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(hash((generator.initial_seed(), generator.get_offset())))
        generator.set_offset(generator.get_offset() + 4)
        yield
