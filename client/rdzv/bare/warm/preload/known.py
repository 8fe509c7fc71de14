"""Modules of common packages that look hazardous. Each entry comes from the module's source."""

from __future__ import annotations

import contextlib
import os
import sys

from .hooks import lineage
from .journal import ONLY_ONCE

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import CodeType
    from typing import Any

    from .recorder import Recorder

# Only C code sees these variables, and only during the zygote's imports. pyarrow's jemalloc would start a thread that
# returns unused memory. Without it, allocations do this work, as in any forked child of a process with pyarrow.
# UCX, which torch loads in NVIDIA's image, would start one for a file system that shows its objects.
LOAD_VARIABLES = {"JE_ARROW_MALLOC_CONF": "background_thread:false", "UCX_VFS_ENABLE": "n"}

# Modules and packages whose use of the pid, the time or random numbers at import does no harm.
_HARMLESS = ONLY_ONCE | {
    "deepspeed.ops.op_builder",  # creates the accelerator; that of the CPU asks how much memory the process has
    "filelock",  # compares the pid to notice a fork
    "fsspec.spec",  # likewise
    "joblib._multiprocessing_helpers",  # names a semaphore, and removes it
    "psutil._pslinux",  # asks which files /proc/PID has
    "scipy.stats._distribution_infrastructure",  # draws the examples in its docstrings
    "opentelemetry.context",  # keys of a dict that does not leave the process
    "multiprocess.process",  # `renew` gives it another key
}
_RANKS = ("RANK", "LOCAL_RANK", "SLURM_PROCID", "JSM_NAMESPACE_RANK")
# Module → the target of the one assignment that depends on the process, and the variables that it reads. Each worker
# runs this statement again.
_REPEATED: dict[str, tuple[str, tuple[str, ...]]] = {
    "accelerate.commands.menu.helpers": ("TERMINAL_WIDTH, _", ("COLUMNS", "LINES")),
    "lightning.fabric.utilities.rank_zero": ("rank_zero_only.rank", _RANKS),
    "lightning_fabric.utilities.rank_zero": ("rank_zero_only.rank", _RANKS),
    "rich.style": ("_id_generator", ()),
    "torchmetrics.utilities.prints": ("rank_zero_only.rank", _RANKS),
    "transformers.utils.hub": ("SESSION_ID", ()),
}


def is_harmless(module: str) -> bool:
    return not _HARMLESS.isdisjoint(lineage(module))


def repair(recorder: Recorder, module: str) -> bool:
    """Make the running module independent of this process. Return False if its version is not the known one."""
    if module not in sys.modules:
        return False
    attributes = vars(sys.modules[module]) if module in _REPAIRS or module in _REPEATED else {}
    if module in _REPAIRS:
        with contextlib.suppress(AttributeError, KeyError, TypeError):
            return _REPAIRS[module](recorder, attributes)
    if module not in _REPEATED:
        return False
    target, variables = _REPEATED[module]
    if (assignment := _statement(attributes, f"{target} = ")) is None:
        return False
    deletion = compile(f"del {target}", attributes["__file__"], "exec")
    recorder.environment.forget(module, variables)
    return recorder.add(lambda: exec(assignment, attributes), lambda: _delete(deletion, attributes))


def _statement(attributes: dict[str, Any], start: str) -> CodeType | None:
    """Return the only statement at the top level of a module that starts with this text."""
    import ast

    body = ast.parse(attributes["__loader__"].get_source(attributes["__name__"]) or "").body
    # Python 3.10 puts a tuple of targets in parentheses.
    found = [it for it in body if ast.unparse(it).lstrip("(").replace(") =", " =", 1).startswith(start)]
    return compile(ast.Module(found, []), attributes["__file__"], "exec") if len(found) == 1 else None


def _delete(deletion: CodeType, attributes: dict[str, Any]) -> None:
    with contextlib.suppress(AttributeError, NameError):  # two modules may set the same attribute
        exec(deletion, attributes)


def _wandb_pid(_: Recorder, attributes: dict[str, Any]) -> bool:
    """The default of one setting is the pid at the import."""
    field = attributes["Settings"].model_fields["x_stats_pid"]
    field.default = sys.modules["pydantic_core"].PydanticUndefined
    field.default_factory = sys.modules["posix"].getpid
    return bool(attributes["Settings"].model_rebuild(force=True))


def _new_folder(recorder: Recorder, folder: Any, suffix: str) -> bool:
    """Others keep the object of this temporary folder, so each worker gives the same object a new one."""
    if type(folder) is not sys.modules["tempfile"].TemporaryDirectory or not folder.name.endswith(suffix):
        return False
    folder.cleanup()
    recorder.environment.forget(recorder.stack[-1].name, ("TMPDIR", "TEMP", "TMP"))
    return recorder.add(lambda: type(folder).__init__(folder, suffix))


def _deepspeed_barrier(recorder: Recorder, attributes: dict[str, Any]) -> bool:
    """The default group is the default argument of two methods. They ask for it again if it is None."""
    recorder.environment.forget(attributes["__name__"], ("RANK",))
    return True


def _wandb_console(recorder: Recorder, attributes: dict[str, Any]) -> bool:
    """It wraps `write` of both streams, which may be other objects in a worker."""
    patch = _statement(attributes, "try:\n    _patch(sys.stdout, ")
    if patch is None or recorder.current is None:
        return False
    del sys.stdout.write, sys.stderr.write
    recorder.current.conditions.clear()
    return recorder.add(lambda: exec(patch, attributes))


_REPAIRS: dict[str, Callable[[Recorder, dict[str, Any]], bool]] = {
    "deepspeed.comm.torch": _deepspeed_barrier,
    "wandb.sdk.artifacts.artifact": lambda it, names: _new_folder(it, names["Artifact"]._TMP_DIR, "wandb-artifacts"),
    "wandb.sdk.data_types._private": lambda it, names: _new_folder(it, names["MEDIA_TMP"], "wandb-media"),
    "wandb.sdk.lib.console_capture": _wandb_console,
    "wandb.sdk.wandb_settings": _wandb_pid,
}


def renew(modules: Any) -> None:
    """Renew random state, values that depend on the process, and late imports, after a fork. (`random` does this
    itself.) `modules` has a method `get`."""
    if (tempfile := modules.get("tempfile")) is not None:
        vars(tempfile)["tempdir"] = None
    if (threading := modules.get("threading")) is not None:
        threading.main_thread()._set_native_id()
    for process in filter(None, map(modules.get, ("multiprocessing.process", "multiprocess.process"))):
        process.current_process().authkey = os.urandom(32)
    if (numpy_random := modules.get("numpy.random")) is not None:
        numpy_random.seed()
    if (torch := modules.get("torch")) is not None:
        torch.default_generator.seed()
    # pyarrow imports pandas at its first use, which may have been in another package's import.
    if (pandas_of_pyarrow := getattr(modules.get("pyarrow.lib"), "_pandas_api", None)) is not None:
        type(pandas_of_pyarrow).__init__(pandas_of_pyarrow)
