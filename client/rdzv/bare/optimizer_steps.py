"""Report each step of a torch optimizer as progress, for `rdzvrun --progress=optimizer`. The script has no part in it.

The zygote calls `report_steps` in the workers that it forks. For a new Python, the spawner puts this file in front of
the worker's command:

    PYTHON -u optimizer_steps.py PYTHON -u SCRIPT ARGUMENT...

It runs the script in the same process as script.py does in a forked one, and waits until the script imports torch. (A
sitecustomize module could hide that of the user, and would be loaded by all children of the worker.)
"""

from __future__ import annotations

import importlib.machinery
import importlib.util
import os
import sys

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

OPTIMIZER = "torch.optim.optimizer"


def report_steps(optimizer: ModuleType) -> None:
    """Report the steps of all optimizers from now on. `optimizer`: the module torch.optim.optimizer."""
    found: list[Callable[[], None]] = []

    def after_step(*_: object) -> None:
        if not found:
            found.append(_reporter())
        found[0]()

    vars(after_step)["_torchdynamo_disable"] = True  # torch.compile would warn that it cannot compile this
    optimizer.register_optimizer_step_post_hook(after_step)


def _reporter() -> Callable[[], None]:
    """Return the function to call after each step. It is imported late, to leave the start of the script as it is."""
    try:
        from rdzv.reporting import report_optimizer_step
    except ImportError:  # the launcher has printed that the workers' Python does not have it
        return lambda: None
    return report_optimizer_step


class AfterImport:
    """A finder that calls `report_steps` when the script has imported torch."""

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        if name != OPTIMIZER:
            return None
        sys.meta_path.remove(self)
        spec = importlib.util.find_spec(name)
        if spec is None or spec.loader is None:
            return spec
        loader = vars(spec.loader)
        load = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            del loader["exec_module"]  # the loader is as usual again
            load(module)
            report_steps(module)

        loader["exec_module"] = exec_module
        return spec


if __name__ == "__main__":  # run by path: see __init__.py
    PRISTINE = {name: value for name, value in globals().items() if name.startswith("__")}  # of a main module
    sys.modules["_rdzv_bare"] = type(sys)("_rdzv_bare")
    sys.modules["_rdzv_bare"].__path__ = [os.path.dirname(os.path.abspath(__file__))]
    __spec__ = importlib.machinery.ModuleSpec("_rdzv_bare.optimizer_steps", None)
    if not getattr(sys.flags, "safe_path", False):
        del sys.path[0]
    from . import proc_title
    from .script import Command

    for _name in [it for it in sys.modules if it.startswith("_rdzv_bare")]:  # the script must not find these modules
        del sys.modules[_name]
    proc_title.show([os.fsencode(word) for word in sys.argv[1:]], dict(os.environb))
    COMMAND = Command(sys.argv[1:])
    COMMAND.set_up(list(sys.path))
    sys.meta_path.insert(0, AfterImport())
    COMMAND.run(PRISTINE)
