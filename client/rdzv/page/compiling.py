"""Notice when torch.compile works in this process. It can take minutes, in any step."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, suppress

from rdzv.compat import loaded_torch


def follow(enter: Callable[[], AbstractContextManager[object]]) -> bool:
    """Run each compilation inside a new context of `enter`. Return False if the compiler is not imported yet."""
    module = loaded_torch.compiler_callbacks()
    if module is None:
        return False
    entered = ExitStack()

    def begin(*_: object) -> None:
        entered.close()
        entered.enter_context(enter())

    def end(*_: object) -> None:
        entered.close()

    with suppress(AttributeError):  # another version of torch
        module.on_compile_end(end)
        module.on_compile_start(begin)
    return True
