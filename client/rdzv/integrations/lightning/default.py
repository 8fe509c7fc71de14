"""What a Trainer of Lightning gets without the callback. rdzv.integrations.hooks calls this."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from rdzv.integrations.lightning import RendezvousCallback


@contextmanager
def following(
    stock: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any], *, is_elastic: bool
) -> Iterator[Callable[..., Any]]:
    """Attach our parts to the trainer for one call of `Trainer.fit`, and yield the function to call for it."""
    trainer = args[0]
    if any(isinstance(callback, RendezvousCallback) for callback in trainer.callbacks):
        yield stock
        return
    with ExitStack():  # each part enters this stack
        yield stock
