"""The names that modules had up to release 0.11. They still import, and give the same modules.

Stored files have them, in pickles and in snapshots. Launchers name their hooks by them, because the workers' Python may
have another release than the launcher, for example after an upgrade during the job.

A package that has lost modules adds `PLACE` to its `__path__`. Unlike a finder in `sys.meta_path`, that changes no
other import of the script.
"""

from __future__ import annotations

import importlib
import os
import sys
from importlib.machinery import ModuleSpec

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from types import ModuleType

_API = ("checkpoints", "current", "links", "publishing", "reporting", "samples", "secondary", "stopping", "store")
# The longest entry that begins a name decides.
MOVED = {
    **{f"rdzv.{name}": f"rdzv.api.{name}" for name in (*_API, "worker")},
    "rdzv.integrations": "rdzv.rescue.frameworks",
    "rdzv.joining": "rdzv.inprocess.joining",
    "rdzv.layer_attributes": "rdzv.state.layer_attributes",
    "rdzv.mover": "rdzv.rescue.storage.mover",
    "rdzv.node.launcher.rescue": "rdzv.rescue.node",
    "rdzv.node.launcher.script_source": "rdzv.node.cli.script_source",
    "rdzv.node.launcher.self_test": "rdzv.node.self_test",
    "rdzv.node.launcher.self_test.copying": "rdzv.rescue.self_test.copying",
    "rdzv.observer": "rdzv.rescue.observer",
    "rdzv.observer.policy": "rdzv.state.policy",
    "rdzv.operator.rescues": "rdzv.rescue.saved.commands",
    "rdzv.rescue": "rdzv.rescue.worker",
    "rdzv.rescuing": "rdzv.rescue.frameworks.points",
    "rdzv.saved": "rdzv.rescue.saved",
    "rdzv.storage": "rdzv.rescue.storage",
    "rdzv.torch_agent": "rdzv.torchrun",
}
PLACE = os.path.abspath(__file__)
_TOP = PLACE.rpartition(f"{os.sep}rdzv{os.sep}")[0]


def present_name(former: str) -> str:
    """Return the present name of a module that has moved. Empty: no module had this name."""
    prefixes = [prefix for prefix in MOVED if f"{former}.".startswith(f"{prefix}.")]
    if not prefixes:
        return ""
    prefix = max(prefixes, key=len)
    name = MOVED[prefix] + former.removeprefix(prefix)
    return name if _is_package(name) or os.path.isfile(f"{_path_of(name)}.py") else ""


def loaded(name: str) -> ModuleType | None:
    """Return the module with this present or former name, if this process has imported it."""
    if name in sys.modules:
        return sys.modules[name]
    return sys.modules.get(present_name(name))


def _path_of(name: str) -> str:
    return os.path.join(_TOP, *name.split("."))


def _is_package(name: str) -> bool:
    return os.path.isfile(os.path.join(_path_of(name), "__init__.py"))


class _Importer:
    """The finder and the loader of `PLACE`. Python asks it for the names that no file has."""

    def find_spec(self, name: str, target: ModuleType | None = None) -> ModuleSpec | None:
        present = present_name(name)
        if not present:
            return None
        spec = ModuleSpec(name, self)  # type: ignore[arg-type]  # the base class of loaders is slow to import
        if _is_package(present):
            spec.submodule_search_locations = [PLACE]
        return spec

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        present = importlib.import_module(present_name(module.__name__))
        if hasattr(module, "__path__"):
            # With the present package's own path, its modules would be loaded once more under their former names.
            vars(module)["__getattr__"] = lambda name: getattr(present, name)
        else:
            sys.modules[module.__name__] = present


sys.path_importer_cache[PLACE] = _Importer()
