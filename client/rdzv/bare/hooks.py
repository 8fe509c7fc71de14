"""Add hooks to the libraries of a script that has no part in it.

The launcher names each hook as PLACE=MODULE:FUNCTION, in its worker_env.py and rescue/node/hooks.py. The places:

    start             before the script
    early             the same, but also in a Python that lacks this package
    before, step      before and after each step of a torch optimizer, with the optimizer
    count             the same as `step`, but left out of what torch.compile traces, so that it changes no graph
    traced            once when torch.compile traces a step, which `count` will then miss
    made              when an optimizer is constructed, with the optimizer
    end               with the exception that ends the script or None, if the script has used the function's module
    own_end           the same as `end`, but not in a child that the script has forked
    MODULE:NAME       in the place of this function or method, which the hook gets as its first argument

`socket=VARIABLE` marks the descriptor in this variable as that of this process. For `unlisted=NAME`, see unlisted.py.
`reader=PID` lets the children of that process read the stacks of this one and of its forks, which Yama would forbid.
`stale_keys` adds the warnings of stale_keys.py and own_port.py.
`shows=PATH` and `shown=PATH`: see warm/shown_settings.py.
`crashes` adds nothing to crashes.py and gloo_threads.py, which apply with any hook.

The zygote calls `add_hooks` in the workers that it forks. For a new Python, the spawner puts this file in front of the
worker's command:

    PYTHON -u hooks.py HOOK,... PYTHON -u SCRIPT ARGUMENT...

It runs the script in the same process as script.py does in a forked one. (A sitecustomize module could hide that of the
user, and would be loaded by all children of the worker.) Each hook imports its module only at its first call, to
leave the start of the script as it is. A hook that is missing then fails the worker.
"""

from __future__ import annotations

import atexit
import ctypes
import functools
import importlib.machinery
import importlib.util
import os
import sys

if __name__ == "__main__":  # run by path: see __init__.py
    PRISTINE = {name: value for name, value in globals().items() if name.startswith("__")}  # of a main module
    sys.modules["_rdzv_bare"] = type(sys)("_rdzv_bare")
    sys.modules["_rdzv_bare"].__path__ = [os.path.dirname(os.path.abspath(__file__))]
    __spec__ = importlib.machinery.ModuleSpec("_rdzv_bare.hooks", None)
    __package__ = "_rdzv_bare"  # a debugger has set it, and it overrides the spec
    if not getattr(sys.flags, "safe_path", False):
        del sys.path[0]

from . import crashes, gloo_threads, lending, own_port, proc_title, stale_keys, unlisted
from .prctl import SET_PTRACER, prctl
from .script import ScriptCommand
from .warm.shown_settings import Shower

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any

    Hook = Callable[[ModuleType], None]

OPTIMIZER = "torch.optim.optimizer"


def add_hooks(wanted: Collection[str], preloaded: Callable[[str], ModuleType | None], command: ScriptCommand) -> None:
    """Add these hooks to the modules that this process has, and to those that it will import."""
    hooks: list[tuple[str, Hook]] = []
    for place, _, target in (it.partition("=") for it in wanted):
        if place == "socket":
            os.set_inheritable(int(os.environ[target].partition(":")[0]), False)
            os.environ[target] += f":{os.getpid()}"  # its children inherit the variable
        elif place == "unlisted":
            unlisted.hide(target)
        elif place == "stale_keys":
            # a warning alone is no reason for a finder that the script could notice
            is_free = len(wanted) > 1 or preloaded(stale_keys.MODULE) is not None
            if is_free:
                hooks += [(stale_keys.MODULE, stale_keys.watch), (own_port.MODULE, own_port.watcher())]
        elif place == "reader":
            allow = functools.partial(prctl, SET_PTRACER, ctypes.c_ulong(int(target)))
            allow()
            os.register_at_fork(after_in_child=allow)
        elif place in ("end", "own_end"):
            pid = os.getpid() if place == "own_end" else None
            command.before_end = functools.partial(_call_if_imported, target, pid, command.before_end)
        elif place in ("before", "step", "count", "traced", "made"):
            hooks.append((OPTIMIZER, functools.partial(_call_at_steps, target, place)))
        elif place not in ("start", "early", "crashes", "shows", "shown"):
            name, _, path = place.partition(":")
            hooks.append((name, functools.partial(_wrap, path, target)))
    _add_to_modules(hooks, preloaded)


def call_start_hooks(wanted: Collection[str]) -> None:
    """They import modules, so a forked worker calls them only when it gets the preloaded ones."""
    for place, _, target in (it.partition("=") for it in wanted):
        if place == "start":
            _function(target)()
        elif place == "early" and (hook := _unless_hidden(target)) is not None:
            hook()
        elif place == "shows":
            sys.meta_path.insert(0, Shower(target))


def _add_to_modules(hooks: list[tuple[str, Hook]], preloaded: Callable[[str], ModuleType | None]) -> None:
    for name, hook in hooks:
        if (module := preloaded(name)) is not None:
            hook(module)
    # A learned module that does not fit this worker is imported again. torch never is.
    if later := [(name, hook) for name, hook in hooks if not name.startswith("torch.") or preloaded(name) is None]:
        sys.meta_path.insert(0, AfterImport(later))


def _function(target: str) -> Any:
    module, _, name = target.partition(":")
    return getattr(importlib.import_module(module), name)


@functools.cache
def _unless_hidden(target: str) -> Any:
    """Return the function of a hook. None: the user's own rdzv.py or rdzv/ hides our package, and must not run.

    A script may have such a module unless it needs a hook at its start, as under `--rescue`.
    """
    lending.lend_if_missing()
    spec = importlib.util.find_spec("rdzv")
    folders = (spec.submodule_search_locations if spec is not None else None) or ()
    is_ours = any(os.path.isfile(os.path.join(folder, "bare", "hooks.py")) for folder in folders)
    return _function(target) if is_ours else None


def _call_if_imported(
    target: str, pid: int | None, earlier: Callable[[BaseException | None], object], error: BaseException | None
) -> None:
    earlier(error)
    if pid in (None, os.getpid()) and target.partition(":")[0] in sys.modules:
        _function(target)(error)


def _call_at_steps(target: str, place: str, module: ModuleType) -> None:
    """Call a function at each step of any optimizer. `module`: torch.optim.optimizer."""
    hook = _step_hook(target)
    if place == "made":
        _call_when_made(_outside_graphs(hook, module.torch), module)
        return
    if place == "count":
        hook = _outside_graphs(hook, module.torch)
    elif place == "traced":
        hook = _while_traced(hook, module.torch)
    handle = getattr(module, f"register_optimizer_step_{'pre' if place == 'before' else 'post'}_hook")(hook)
    vars(module).setdefault("rdzv_handles", {})[target.partition(":")[2]] = handle  # see rdzv.rescue.worker.gap


def _call_when_made(hook: Callable[..., None], module: ModuleType) -> None:
    """Wrap a method that each constructor calls last. The constructor itself would add a frame to users' errors."""
    if (stock := getattr(getattr(module, "Optimizer", None), "_patch_step_function", None)) is None:
        return

    @functools.wraps(stock)
    def wrapper(optimizer: object) -> None:
        stock(optimizer)
        hook(optimizer)

    setattr(module.Optimizer, stock.__name__, wrapper)


def _outside_graphs(hook: Callable[..., None], torch: ModuleType) -> Callable[..., None]:
    """A call would break the graph of a compiled step, which is an error with `fullgraph`."""

    def at_step(optimizer: object, *_: object) -> None:
        if not torch.compiler.is_compiling():
            hook(optimizer)

    return at_step


def _while_traced(hook: Callable[..., None], torch: ModuleType) -> Callable[..., None]:
    """torch.compile calls a function with a constant result while it traces, and leaves it out of the graph."""

    def rdzv_traced() -> bool:
        hook(None)
        return True

    vars(rdzv_traced)["_dynamo_marked_constant"] = True  # `assume_constant_result` would import the compiler

    def at_step(*_: object) -> None:
        if torch.compiler.is_compiling():
            rdzv_traced()

    return at_step


def _step_hook(target: str) -> Callable[..., None]:
    found: list[Callable[[object], object]] = []

    def at_step(optimizer: object, *_: object) -> None:
        if not found:
            hook = _unless_hidden(target) or id
            dynamo = sys.modules.get("torch._dynamo")  # in a compiled step, it would trace the function
            found.append(dynamo.disable(hook) if dynamo else hook)
        found[0](optimizer)

    vars(at_step)["_torchdynamo_disable"] = True  # torch.compile would warn that it cannot compile this
    return at_step


def _wrap(path: str, target: str, module: ModuleType) -> None:
    kind, _, name = path.rpartition(".")
    owner = getattr(module, kind, None) if kind else module
    if (stock := getattr(owner, name, None)) is None:
        return  # this version of the library works as without the hook

    @functools.wraps(stock)
    def wrapper(*args: Any, **named: Any) -> Any:
        hook = _unless_hidden(target)
        return stock(*args, **named) if hook is None else hook(stock, *args, **named)

    vars(wrapper)["rdzv_hook"] = True
    setattr(owner, name, wrapper)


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


if __name__ == "__main__":
    for _name in [it for it in sys.modules if it.startswith("_rdzv_bare")]:  # the script must not find these modules
        del sys.modules[_name]
    proc_title.show([os.fsencode(word) for word in sys.argv[2:]], dict(os.environb))
    crashes.print_stacks()
    atexit.register(gloo_threads.wait_until_idle)
    COMMAND = ScriptCommand(sys.argv[2:])
    add_hooks(sys.argv[1].split(","), sys.modules.get, COMMAND)
    call_start_hooks(sys.argv[1].split(","))
    COMMAND.set_up(list(sys.path))
    COMMAND.run(PRISTINE)
