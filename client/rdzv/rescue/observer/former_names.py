"""Read the names that our modules had up to release 0.11. A snapshot names each class and function by its module."""

from __future__ import annotations

import sys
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


def loaded(name: str) -> ModuleType | None:
    """Return the module with this present or former name, if this process has imported it."""
    if name in sys.modules:
        return sys.modules[name]
    prefix = max((prefix for prefix in MOVED if f"{name}.".startswith(f"{prefix}.")), key=len, default="")
    return sys.modules.get(MOVED[prefix] + name.removeprefix(prefix)) if prefix else None
