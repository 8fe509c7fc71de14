"""Run under pydevd, the engine of debugpy and of PyCharm.

It attaches to each Python that the launcher starts, by rewriting its command. Here that would be the helpers, and not
the workers, which the spawner starts. So the launcher turns the rewriting off, and applies it to the workers itself.
pydevd has no public function for either.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence

from rdzv.bare.starting import with_hooks

_attach: Callable[[list[str]], Sequence[str]] | None = None  # pydevd's function that rewrites a command


def take_over() -> bool:
    """Keep the debugger out of this process and its helpers. Return whether one follows the children of this process.
    Call it before any child starts."""
    global _attach
    engine, patches = sys.modules.get("pydevd"), sys.modules.get("_pydev_bundle.pydev_monkey")
    if _attach is not None or engine is None or patches is None:
        return _attach is not None
    setup = engine.SetupHolder.setup or {}
    if not (setup.get("multiprocess") or setup.get("multiproc")):
        return False
    _attach = patches.patch_args
    vars(patches).update(patch_args=lambda args, *_, **__: args, _get_apply_arg_patching=lambda: False)
    if (debugpy := sys.modules.get("debugpy")) is not None:
        debugpy.trace_this_thread(False)  # a paused launcher would lose its lease
    return True


def worker_command(argv: Sequence[str], hooks: Sequence[str]) -> tuple[Sequence[str], Sequence[str]]:
    """Return the command and the hooks with which the spawner starts a worker."""
    if _attach is None:
        return argv, hooks
    return _attach(with_hooks(argv, hooks)), ()
