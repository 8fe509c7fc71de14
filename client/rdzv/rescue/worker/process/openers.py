"""Whose file a call opens: the script's, a logger's, or one that never counts."""

from __future__ import annotations

import enum
import os
import sys

from rdzv.compat import frames, torch_private
from rdzv.rescue.worker import contract
from rdzv.rescue.worker.process import set_up
from rdzv.state import policy

# The modules that only pass a call on.
_PASSING = (
    *("fsspec.", "_rdzv_bare.", "rdzv.bare.", "rdzv.api.publishing.", "rdzv.compat.", "rdzv.rescue.worker.process."),
    *("rdzv.rescue.worker.script_files.", "rdzv.rescue.worker.torch_hooks."),
    *("rdzv.api.checkpoints.file_events.", "rdzv.api.checkpoints.observer."),
)
_WITH_CACHES = (
    *torch_private.COMPILERS,
    *("torch.utils.cpp_extension.", "triton.", "numba."),
    *("datasets.", "huggingface_hub.", "filelock.", "rdzv.", "rendezvousd."),
)


class Opener(enum.Enum):
    SCRIPT = enum.auto()  # or a library that writes for it
    LOGGER = enum.auto()
    CACHE = enum.auto()


def of_this_call(*, is_read: bool = False) -> Opener:
    """Return who makes the present call. A script that reads through TensorBoard or `datasets` uses the content."""
    for frame in frames.stack():
        module = f"{frames.module_of(frame)}."
        package = module.partition(".")[0]
        if package == "tempfile":
            return Opener.CACHE
        if package in sys.stdlib_module_names or module.startswith(_PASSING):
            continue
        if package in policy.LOGGERS or (package in policy.FRAMEWORKS and ".loggers." in module):
            return Opener.LOGGER
        if is_read and package != "rdzv":
            break
        if package == "tensorboard":
            return Opener.LOGGER
        is_cache = module.startswith(_WITH_CACHES) and not module.startswith("datasets.io.")
        return Opener.CACHE if is_cache and (package != "datasets" or policy.is_library(module[:-1])) else Opener.SCRIPT
    return Opener.SCRIPT


def may_hand_over() -> bool:
    """Return whether the present call of a hook comes from the script, or from a trainer that saves for it.

    torch's own checkpoints in a thread show whether they are complete, and other libraries write no results.
    """
    modules = (f"{frames.module_of(frame)}." for frame in frames.stack())
    caller = next((module for module in modules if not module.startswith(_PASSING)), "")
    package = caller.partition(".")[0]
    return package in policy.FRAMEWORKS - {"torch"} or (package != "rdzv" and not policy.is_library(caller[:-1]))


def is_listed_by_script() -> bool:
    """Return whether the script lists a folder by itself, and not an import, a trainer or a logger."""
    for frame in frames.stack():
        module = f"{frames.module_of(frame)}."
        if "importlib" in module:
            return False
        if module.partition(".")[0] not in sys.stdlib_module_names and not module.startswith(_PASSING):
            return not policy.is_library(module[:-1])
    return False


def is_scratch(path: str) -> bool:
    """Return whether this real path is that of a device, a lock, a temporary file or compiled code."""
    folder = os.path.dirname(path)
    is_of_system = path.startswith(("/dev/", "/proc/", "/sys/", "/memfd:")) and not path.startswith(os.getcwd() + "/")
    is_temporary = folder == os.environ.get("TMPDIR", "/tmp").rstrip("/") != os.getcwd()
    is_temporary |= bool(contract.first_changed([folder], set_up.of_process.temporary))
    return is_of_system or is_temporary or path.endswith((".lock", ".pid", ".tmp")) or folder.endswith("__pycache__")
