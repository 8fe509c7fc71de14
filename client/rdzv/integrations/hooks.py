"""Follow the trainer of a script that has no part in it. rdzv.node.launcher.trainers names these hooks.

All workers of a round have them, or none. They must work with the standard library and the framework alone, because
the workers' Python may lack our dependencies. They report no progress and open no phase, which would change the rules
for hangs. A trainer that has the public callback is left to it.

Each framework has `following` in its default.py, a context manager that lasts for one call. Its parts attach there.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from rdzv.compat.swallowed import log_swallowed
from rdzv.integrations.global_batch import WorldSizeError
from rdzv.page.counting import import_for_hook


def _follow(framework: str, is_elastic: bool, stock: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    """Call the trainer's method `stock` inside of `following`. An error in our set-up leaves the stock trainer."""
    with ExitStack() as stack:
        try:
            module = import_for_hook(f"rdzv.integrations.{framework}.default")
            call = stack.enter_context(module.following(stock, args, named, is_elastic=is_elastic))
        except WorldSizeError:
            raise
        except Exception:  # noqa: BLE001  the script must not fail because of us
            log_swallowed()
            call = stock
        return call(*args, **named)


train = partial(_follow, "transformers", False)
train_elastic = partial(_follow, "transformers", True)
fit = partial(_follow, "lightning", False)
fit_elastic = partial(_follow, "lightning", True)
