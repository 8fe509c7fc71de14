"""The private names of the standard library, and of libraries that have no folder in rdzv.integrations."""

from __future__ import annotations

import itertools
import sys
import threading
from collections.abc import Sequence
from types import CellType
from typing import Any

from rdzv.compat import frames

IMPORTER = "_frozen_importlib_external"  # the module that writes the caches of bytecode


def is_enum(kind: type) -> bool:
    return hasattr(kind, "_member_map_")


def has_waiters(queue: Any) -> bool:
    """Return whether a thread waits for a `queue.Queue`."""
    return bool(queue.not_empty._waiters or queue.not_full._waiters)


def start_method_of(process: Any) -> str | None:
    """Return how a process of multiprocessing starts. None: by the default method."""
    return process._start_method or None


def new_fork_server() -> Any:
    """Return another fork server of multiprocessing, which imports the same modules."""
    module = sys.modules["multiprocessing.forkserver"]
    (server := module.ForkServer()).set_forkserver_preload(module._forkserver._preload_modules)
    return server


def selected_rows(data: Any) -> list[int] | None:
    """Return the rows of its table that a data set of Hugging Face has. None: it has all, in their order."""
    return None if data._indices is None else list(data._indices.column(0).to_pylist())


def megatron_states() -> dict[str, Any]:
    """Return the random states that Megatron swaps in for its tensor-parallel regions."""
    tracker = getattr(sys.modules.get("megatron.core.tensor_parallel.random"), "_CUDA_RNG_STATE_TRACKER", None)
    return getattr(tracker, "states_", {})


# ------------------------------------------------------------------------------------------------------------ pandas


def blocks_of(table: Any) -> Sequence[Any]:
    return getattr(getattr(table, "_mgr", None), "blocks", ())


def is_unpickler(name: str) -> bool:
    """Return whether a function of pandas or numpy makes a pickled value again."""
    return name.startswith("_") and "_unpickle" in name


# ---------------------------------------------------------------------------------------------------------- datasets


def arrow_table_of(dataset: Any) -> Any:
    return dataset._data.table


def fingerprint_of(dataset: Any) -> str:
    return dataset._fingerprint  # type: ignore[no-any-return]


def indexes_of(dataset: Any) -> Any:
    return None if dataset._indices is None else dataset._indices.column(0).to_numpy().astype("int64")


def put_indexes(dataset: Any, indexes: Any, fingerprint: str) -> None:
    make = sys.modules["datasets.table"].InMemoryTable.from_pydict
    dataset._indices = None if indexes is None else make({"indices": indexes.astype("uint64")})
    dataset._fingerprint = fingerprint


def stages_of(stream: object) -> list[Any]:
    """Return the stages through which a stream reads its samples."""
    found = [getattr(stream, "_ex_iterable", None)]
    for it in found:
        found += filter(None, [getattr(it, "ex_iterable", None), *getattr(it, "ex_iterables", ())])
    return found


def forget_start(stream: Any) -> None:
    """Keep a stream from beginning each later epoch at the state that it has loaded."""
    if getattr(stream, "_starting_state_dict", None):
        stream._starting_state_dict = None


def logging_streams() -> list[Any]:
    """Return the streams of all handlers of `logging`."""
    handlers = [reference() for reference in getattr(sys.modules.get("logging"), "_handlerList", ())]
    return [getattr(handler, "stream", None) for handler in handlers]


def is_python_thread(ident: int) -> bool:
    """Return whether a thread is alive, and was not started by a library in C."""
    return any(it.ident == ident and type(it).__name__ != "_DummyThread" for it in threading.enumerate())


def updating_engine() -> Any:
    """Return the engine of DeepSpeed whose update has called this. None: there is none."""
    if "deepspeed.runtime.engine" not in sys.modules:
        return None
    found = next((frame for frame in frames.stack() if frames.function_of(frame) == "_take_model_step"), None)
    if found is None:
        return None
    variables = frames.locals_of(found)
    engine = variables.get("self")
    frames.release_locals(variables)
    return engine if hasattr(engine, "global_steps") else None


def saved_value() -> object:
    """Return what the `torch.save` that has called this is saving. None: it has not called."""
    for frame in itertools.islice(frames.stack(), 10):
        if frames.function_of(frame) == "save" and frames.module_of(frame) == "torch.serialization":
            return frames.copy_of_locals(frame).get("obj")
    return None


def is_state_dict(value: object) -> bool:
    """Return whether a module has made this dictionary. It may be from the outline of a pickle."""
    return isinstance(value, dict) and "_metadata" in getattr(value, "__dict__", ())


def are_of_module(attributes: dict[Any, Any]) -> bool:
    return "_parameters" in attributes


def values_read_by(function: Any) -> list[object]:
    """Return the bound arguments of a partial, or the defaults, the closure and the globals of a function."""
    values = [*getattr(function, "args", ()), *getattr(function, "keywords", {}).values()]
    if (code := getattr(function, "__code__", None)) is not None:
        values += (*(function.__defaults__ or ()), *map(function.__globals__.get, code.co_names))
        values += (cell.cell_contents for cell in function.__closure__ or () if cell != CellType())  # unless empty
    return values
