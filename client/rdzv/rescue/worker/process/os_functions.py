"""Replace a function of `os` for the time of a training, and keep the code working that compares it with another."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable
from typing import Any

from rdzv.compat import patching
from rdzv.rescue.worker.torch_hooks import TorchHooks


class _OsOfShutil:
    """Stands for `os` in shutil, whose other threads keep the `rmdir` that they know.

    From Python 3.12.5 on, `rmtree` puts that function on a stack, and fails if `os.rmdir` is another one when it takes
    it off. The training's own thread is in no `rmtree` when the training begins or ends.
    """

    def __init__(self) -> None:
        self._rmdir = os.rmdir
        self._training_thread = threading.get_ident()

    def __getattr__(self, name: str) -> Any:
        if name == "rmdir" and threading.get_ident() != self._training_thread:
            return self._rmdir
        return getattr(os, name)


def replace(hooks: TorchHooks, name: str, function: Callable[..., Any]) -> None:
    """Do what `hooks.replace` does, for a function of `os`."""
    if name == "rmdir" and vars(shutil)["os"] is os:
        hooks.stack.enter_context(patching.replace(shutil, "os", _OsOfShutil()))
    stock = getattr(os, name)
    hooks.replace(os, name, function)
    wrapper = getattr(os, name)
    for supporting in (os.supports_dir_fd, os.supports_follow_symlinks):
        if stock in supporting and wrapper not in supporting:
            supporting.add(wrapper)
            hooks.stack.callback(supporting.discard, wrapper)
