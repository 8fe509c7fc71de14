"""Modules of common packages that look hazardous. Each entry comes from the module's source."""

from __future__ import annotations

import contextlib
import os
import sys

from .hooks import lineage
from .journal import ONLY_ONCE

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from types import CodeType
    from typing import Any

    from .recorder import Recorder

# Only C code sees these variables, and only during the zygote's imports. pyarrow's jemalloc would start a thread that
# returns unused memory. Without it, allocations do this work, as in any forked child of a process with pyarrow.
LOAD_VARIABLES = {"JE_ARROW_MALLOC_CONF": "background_thread:false"}

# Modules and packages whose use of the pid, the time or random numbers at import does no harm.
_HARMLESS = ONLY_ONCE | {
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
    "accelerate.commands.menu.helpers": ("(TERMINAL_WIDTH, _)", ("COLUMNS", "LINES")),
    "lightning.fabric.utilities.rank_zero": ("rank_zero_only.rank", _RANKS),
    "lightning_fabric.utilities.rank_zero": ("rank_zero_only.rank", _RANKS),
    "rich.style": ("_id_generator", ()),
    "torchmetrics.utilities.prints": ("rank_zero_only.rank", _RANKS),
    "transformers.utils.hub": ("SESSION_ID", ()),
}


def is_harmless(module: str) -> bool:
    return not _HARMLESS.isdisjoint(lineage(module))


def record_statement(recorder: Recorder, module: str) -> bool:
    """Make the known statement of the running module an effect. Return False if this version has none."""
    if module not in _REPEATED or module not in sys.modules:
        return False
    import ast

    target, variables = _REPEATED[module]
    attributes = vars(sys.modules[module])
    body = ast.parse(attributes["__loader__"].get_source(module) or "").body
    found: list[ast.stmt] = [it for it in body if isinstance(it, ast.Assign) and ast.unparse(it.targets[0]) == target]
    if len(found) != 1:
        return False
    assignment = compile(ast.Module(found, []), attributes["__file__"], "exec")
    deletion = compile(f"del {target}", attributes["__file__"], "exec")
    recorder.environment.forget(module, variables)
    return recorder.add(lambda: exec(assignment, attributes), lambda: _delete(deletion, attributes))


def _delete(deletion: CodeType, attributes: dict[str, Any]) -> None:
    with contextlib.suppress(AttributeError, NameError):  # two modules may set the same attribute
        exec(deletion, attributes)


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
