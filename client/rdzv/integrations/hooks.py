"""Follow the trainer of a script that has no part in it. rdzv.node.launcher.trainers names these hooks.

All workers of a round have them, or none. They must work with the standard library and the framework alone, because
the workers' Python may lack our dependencies. They report no progress and open no phase, which would change the rules
for hangs. A trainer that has the public callback is left to it.

Each framework has `following` in its default.py, a context manager that lasts for one call. Its parts attach there.
Loops on Accelerate and torchtitan cannot continue at another size, so their jobs keep the size.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from rdzv.compat.swallowed import log_swallowed
from rdzv.integrations import accelerate_loop, keeper
from rdzv.page.counting import import_for_hook

_trainers: list[str] = []  # the frameworks of the calls that run


def _follow(framework: str, is_elastic: bool, stock: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    """Call the trainer's method `stock` inside of `following`. An error in our set-up leaves the stock trainer."""
    with ExitStack() as stack:
        _trainers.append(framework)
        stack.callback(_trainers.pop)
        stack.enter_context(keeper.own_holds())
        try:
            module = import_for_hook(f"rdzv.integrations.{framework}.default")
            call = stack.enter_context(module.following(stock, args, named, is_elastic=is_elastic))
        except Exception as error:  # noqa: BLE001  the script must not fail because of us
            log_swallowed()
            keeper.give_up(error, is_elastic=is_elastic)
            call = stock
        return call(*args, **named)


def _prepare(is_elastic: bool, stock: Callable[..., Any], accelerator: Any, /, *args: Any, **named: Any) -> Any:
    """Stands for `Accelerator.prepare`."""
    if not _trainers:
        accelerate_loop.follow(accelerator, args, is_elastic=is_elastic)
    return stock(accelerator, *args, **named)


def _load_titan(is_elastic: bool, stock: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    """Stands for the method with which torchtitan looks for a checkpoint, before its first step."""
    keeper.hold_size("the data loader of torchtitan resumes only at its own size", is_elastic=is_elastic)
    return stock(*args, **named)


train = partial(_follow, "transformers", False)
train_elastic = partial(_follow, "transformers", True)
fit = partial(_follow, "lightning", False)
fit_elastic = partial(_follow, "lightning", True)
prepare = partial(_prepare, False)
prepare_elastic = partial(_prepare, True)
save_state = partial(accelerate_loop.save_state, False)
save_state_elastic = partial(accelerate_loop.save_state, True)
load_state = partial(accelerate_loop.load_state, False)
load_state_elastic = partial(accelerate_loop.load_state, True)
load_titan = partial(_load_titan, False)
load_titan_elastic = partial(_load_titan, True)
