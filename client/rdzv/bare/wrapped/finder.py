"""Replace the function that starts the workers when the module of another launcher is imported or run."""

from __future__ import annotations

import os
import sys

from .variables import SETTINGS

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import CodeType, ModuleType
    from typing import Any

# For each module, its function and the one in stand_ins.py. torchrun, torch.distributed.launch and all tools that use
# torch's launcher as a library end in `run`.
REPLACED = {
    "torch.distributed.run": ("run", "torch_run"),
    "deepspeed.launcher.launch": ("main", "deepspeed_main"),
}
ACCELERATE = "accelerate.commands.launch"  # it is only watched


def install() -> None:
    """Watch the imports of this process, if it is part of a wrapped command."""
    if os.environ.get(SETTINGS):
        sys.meta_path.insert(0, _Finder(os.environ[SETTINGS]))


class _Finder:
    def __init__(self, settings: str) -> None:
        self._settings = settings

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in REPLACED and name != ACCELERATE:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                spec.loader = _Loader(spec.loader, self._settings)  # type: ignore[assignment]  # it has all methods
                return spec
        return None


class _Loader:
    def __init__(self, loader: Any, settings: str) -> None:
        self._loader, self._settings = loader, settings

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        from functools import partial

        from . import stand_ins

        self._loader.exec_module(module)
        if module.__name__ == ACCELERATE:
            if stock := vars(module).get("deepspeed_launcher"):
                vars(module)["deepspeed_launcher"] = partial(stand_ins.note_machines, stock)
            return
        theirs, ours = REPLACED[module.__name__]
        setattr(module, theirs, partial(getattr(stand_ins, ours), module, self._settings))

    def get_code(self, name: str) -> CodeType:
        """Return the code for `python -m`. The module's own code would define its function and call it at once."""
        return compile(f"from {name} import main; main()", f"<{name}>", "exec")
