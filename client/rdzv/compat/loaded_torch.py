"""The private names of torch for code that must not import it. These functions use it if the script has loaded it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from rdzv.compat import frames, patching
from rdzv.compat.swallowed import suppress

LOADER_LOOP = "_worker_loop"  # the function that a process of a DataLoader runs


def is_loader_process(process: Any) -> bool:
    """Return whether a process of multiprocessing belongs to a DataLoader."""
    return getattr(process._target, "__name__", "") == LOADER_LOOP


def around_loader_loop(process: Any, function: Callable[..., None]) -> None:
    """Let a process that has not started run this function. It gets the loader's loop, and the arguments of that."""
    process._target = partial(function, process._target)


def around_loader_signals(function: Callable[[Callable[[], None]], None]) -> None:
    """In a loader's process, let a function stand for the one that sets torch's signal handlers."""
    patching.wrap(sys.modules["torch.utils.data._utils.signal_handling"], "_set_worker_signal_handlers", function)


def is_forked_by_loader() -> bool:
    """Return whether a DataLoader has called this fork."""
    for frame in frames.stack():
        if (function := frames.function_of(frame)) == LOADER_LOOP:  # a data set forks
            break
        if function == "__init__" and frames.file_of(frame).endswith("dataloader.py"):
            return True
    return False


def compiler_callbacks() -> Any:
    """Return the module with `on_compile_start` and `on_compile_end`. None: the compiler is not imported."""
    return sys.modules.get("torch._dynamo.callback")


def compiled_ns() -> int:
    """Return the time that torch.compile has taken in this process. Old versions of torch do not add it up."""
    times = getattr(sys.modules.get("torch._dynamo.utils"), "cumulative_time_spent_ns", {})
    return int(times.get("entire_frame_compile", 0) + times.get("entire_backward_compile", 0))


def flight_records() -> Iterator[bytes]:
    """Yield the JSON of each Flight Recorder that this torch has.

    One belongs to the older NCCL backend, which a build without CUDA lacks, and one to gloo. Since torch 2.14, each
    other backend has its own.
    """
    c10d = sys.modules["torch._C"]._distributed_c10d
    of_backends = [("_dump_fr_trace_json", {"backend": name}) for name in ("nccl", "nccl2", "nccl-lazy")]
    for name, arguments in (("_dump_nccl_trace_json", {}), *of_backends, ("_dump_fr_trace_json", {})):
        with suppress(AttributeError, TypeError, RuntimeError):
            yield getattr(c10d, name)(**arguments)


def longest_group_timeout_s() -> float:
    """Return the longest timeout of the script's process groups. 0: it has none, or their backends show none."""
    longest_s = 0.0
    for group in _groups():
        for device in getattr(group, "_device_types", ()):
            with suppress(AttributeError, RuntimeError):
                longest_s = max(longest_s, group._get_backend(device).options._timeout.total_seconds())
    return longest_s


def count_collectives() -> int:
    """Return how many collectives this process has called in the script's groups, as far as their backends count."""
    count = 0
    for group in _groups():
        with suppress(AttributeError, RuntimeError):
            count += group._get_sequence_number_for_group()
    return count


def _groups() -> list[Any]:
    world = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
    return [] if world is None else list(world.pg_map)


def is_join_enabled(join: object) -> bool:
    return bool(getattr(join, "_enable", True))


def infers_shapes() -> bool:
    """Return whether this call is part of the pass of made-up inputs with which a stage of a pipeline begins."""
    if (stage := sys.modules.get("torch.distributed.pipelining.stage")) is None:
        return False
    return any(frames.globals_of(it) is vars(stage) and "_inference" in frames.function_of(it) for it in frames.stack())


def never_compile(function: Any) -> None:
    """Keep torch.compile out of a function's frames. The wrapper of `torch.compiler.disable` is slower."""
    getattr(sys.modules.get("torch._dynamo.eval_frame"), "skip_code", bool)(function.__code__)
