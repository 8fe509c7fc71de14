"""Add hooks to the libraries of a script that has no part in it.

    steps    report each step of a torch optimizer as progress, for `rdzvrun --progress=optimizer`
    rescue   pass `train()` and `fit()` of the trainers to rdzv.rescue, for `rdzvrun --rescue`
    watchdog with `rescue`: the user has not chosen how torch handles errors of NCCL; see rdzv.rescue.watchdog

The zygote calls `add_hooks` in the workers that it forks. For a new Python, the spawner puts this file in front of the
worker's command:

    PYTHON -u hooks.py HOOK,... PYTHON -u SCRIPT ARGUMENT...

It runs the script in the same process as script.py does in a forked one. (A sitecustomize module could hide that of the
user, and would be loaded by all children of the worker.) Each hook imports rdzv only at its first call, to leave the
start of the script as it is.
"""

from __future__ import annotations

import functools
import importlib.machinery
import importlib.util
import os
import sys

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any

    Hook = Callable[[ModuleType], None]

OPTIMIZER = "torch.optim.optimizer"
GROUPS = "torch.distributed.distributed_c10d"
RESCUE_SOCKET = "RENDEZVOUSD_RESCUE"  # DESCRIPTOR:INODE of the worker's end; `add_hooks` adds :PID
# By the module of a Trainer: its method, and the module with a function of that name that stands for it.
TRAINERS = {
    "transformers.trainer": ("train", "rdzv.rescue.transformers"),
    "lightning.pytorch.trainer.trainer": ("fit", "rdzv.rescue.lightning"),
    "pytorch_lightning.trainer.trainer": ("fit", "rdzv.rescue.lightning"),
}

_training: list[str] = []  # the method of TRAINERS that runs


def add_hooks(names: Collection[str], preloaded: Callable[[str], ModuleType | None]) -> None:
    """Add these hooks to the modules that this process has, and to those that it will import."""
    hooks: list[tuple[str, Hook]] = []
    if "steps" in names:
        hooks.append((OPTIMIZER, functools.partial(_call_after_steps, "rdzv.reporting", "report_optimizer_step")))
    if "rescue" in names:
        os.set_inheritable(int(os.environ[RESCUE_SOCKET].partition(":")[0]), False)
        os.environ[RESCUE_SOCKET] += f":{os.getpid()}"  # its children inherit the variable
        hooks.append((OPTIMIZER, functools.partial(_call_after_steps, "rdzv.rescue.link", "note_optimizer_step")))
        hooks.append((GROUPS, functools.partial(_wrap_groups, "watchdog" in names)))
        hooks += [(name, functools.partial(_wrap_trainer, *it)) for name, it in TRAINERS.items()]
    for name, hook in hooks:
        if (module := preloaded(name)) is not None:
            hook(module)
    # A learned module that does not fit this worker is imported again. torch never is.
    if later := [(name, hook) for name, hook in hooks if name not in (OPTIMIZER, GROUPS) or preloaded(name) is None]:
        sys.meta_path.insert(0, AfterImport(later))


def _call_after_steps(module: str, function: str, optimizer: ModuleType) -> None:
    """Call a function after each step of any optimizer. `optimizer`: the module torch.optim.optimizer."""
    found: list[Callable[[], None]] = []

    def after_step(*_: object) -> None:
        if not found:
            try:
                found.append(getattr(importlib.import_module(module), function))
            except ImportError:  # the launcher has printed that the workers' Python does not have it
                found.append(lambda: None)
        found[0]()

    vars(after_step)["_torchdynamo_disable"] = True  # torch.compile would warn that it cannot compile this
    optimizer.register_optimizer_step_post_hook(after_step)


def _wrap_trainer(method: str, adapter: str, module: ModuleType) -> None:
    stock = getattr(module.Trainer, method)

    @functools.wraps(stock)
    def wrapper(*args: Any, **named: Any) -> Any:
        if _training:  # a callback trains another model, and is repeated with its step
            return stock(*args, **named)
        _training.append(method)
        try:
            return getattr(importlib.import_module(adapter), method)(stock, *args, **named)
        finally:
            _training.clear()

    vars(wrapper)["rdzv_rescues"] = True
    setattr(module.Trainer, method, wrapper)


def _wrap_groups(is_default: bool, module: ModuleType) -> None:
    if (stock := getattr(module, "_new_process_group_helper", None)) is None:
        return  # torch's watchdog stays

    @functools.wraps(stock)
    def wrapper(*args: Any, **named: Any) -> Any:
        return importlib.import_module("rdzv.rescue.watchdog").make_group(is_default, stock, *args, **named)

    vars(module)[stock.__name__] = wrapper


class AfterImport:
    """A finder that calls hooks when the script has imported their modules."""

    def __init__(self, hooks: list[tuple[str, Hook]]) -> None:
        self._hooks, self._names = hooks, {name for name, _ in hooks}

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        if name not in self._names:
            return None
        self._names.remove(name)  # the other finders are asked
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._names.add(name)
        if spec is None or spec.loader is None or name in sys.modules:
            return None
        loader = vars(spec.loader)
        load = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            del loader["exec_module"]  # the loader is as usual again
            load(module)
            for hook in [hook for of, hook in self._hooks if of == name]:
                hook(module)
            self._names.discard(name)
            if not self._names:
                sys.meta_path.remove(self)

        loader["exec_module"] = exec_module
        return spec


if __name__ == "__main__":  # run by path: see __init__.py
    PRISTINE = {name: value for name, value in globals().items() if name.startswith("__")}  # of a main module
    sys.modules["_rdzv_bare"] = type(sys)("_rdzv_bare")
    sys.modules["_rdzv_bare"].__path__ = [os.path.dirname(os.path.abspath(__file__))]
    __spec__ = importlib.machinery.ModuleSpec("_rdzv_bare.hooks", None)
    if not getattr(sys.flags, "safe_path", False):
        del sys.path[0]
    from . import proc_title
    from .script import Command

    for _name in [it for it in sys.modules if it.startswith("_rdzv_bare")]:  # the script must not find these modules
        del sys.modules[_name]
    proc_title.show([os.fsencode(word) for word in sys.argv[2:]], dict(os.environb))
    add_hooks(sys.argv[1].split(","), sys.modules.get)
    COMMAND = Command(sys.argv[2:])
    COMMAND.set_up(list(sys.path))
    COMMAND.run(PRISTINE)
