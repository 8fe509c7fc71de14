"""What a Trainer of Transformers gets without the callback. rdzv.integrations.hooks calls this."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from rdzv.integrations.transformers import callback_of, train_with_callback


@contextmanager
def following(
    stock: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any], *, is_elastic: bool
) -> Iterator[Callable[..., Any]]:
    """Attach our parts to the trainer for one call of `Trainer.train`, and yield the function to call for it."""
    trainer = args[0]
    if callback_of(trainer) is not None:
        yield partial(train_with_callback, stock)
        return
    with ExitStack():  # each part enters this stack
        yield stock
