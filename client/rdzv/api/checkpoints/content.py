"""What a saved value holds. A worker describes the value that it saves, and a search the outline of a file. Pure."""

from __future__ import annotations

import re
from itertools import islice
from typing import Any, NamedTuple

from rdzv.compat import library_private

DEPTH = 3
MEMBERS_MAX = 256  # of one container. It may be a data set
_SCALARS = (str, bytes, int, float, type(None))
_WEIGHTS = re.compile(
    r"(.*\.)?((weights?|bias)(_\w+)?|lora_\w+)"
    r"|model|net|network|module|_?param(eter)?s|state_dict|(model|net)_(state|weights)\w*"
)
# The keys under which scripts save their position.
_STEPS = ("global_step", "global_steps", "step", "steps", "iter_num", "iteration", "iter")


class Content(NamedTuple):
    """The default stands for a file that cannot be read without running its code."""

    has_optimizer: bool = False
    has_weights: bool = False
    is_optimizer: bool = False  # the state dict of one, and nothing else
    is_lightning: bool = False
    epoch: int | None = None
    step: int | None = None
    keys: tuple[str, ...] | None = None  # a tensor or a list has none


class Outlined:
    """Stands for an object in the outline of a pickle."""

    state: Any = None


def describe(value: object) -> Content:
    top = _items(value)
    is_lightning = "pytorch-lightning_version" in top
    is_optimizer = "param_groups" in top
    has_optimizer, has_weights = _holds(value, DEPTH)
    return Content(
        has_optimizer=top.get("lr_schedulers") is not None if is_lightning else has_optimizer,
        has_weights=has_weights or is_lightning,
        is_optimizer=is_optimizer,
        is_lightning=is_lightning,
        epoch=_number(top, ("epoch",)),
        step=_number(top, _STEPS),
        keys=tuple(key if isinstance(key, str) else "" for key in islice(top, MEMBERS_MAX)),
    )


def _items(value: object) -> dict[Any, Any]:
    """Return the items of a dictionary, or the attributes of an object."""
    if isinstance(value, dict):
        return value
    items = value.state if isinstance(value, Outlined) else getattr(value, "__dict__", None)
    return items if isinstance(items, dict) else {}


def _number(items: dict[Any, Any], keys: tuple[str, ...]) -> int | None:
    return next((number for key in keys if type(number := items.get(key)) is int and 0 <= number < 1 << 62), None)


def _holds(value: object, depth: int) -> tuple[bool, bool]:
    """Return whether the state of an optimizer, and whether weights, are in this value."""
    items = _items(value)
    if "param_groups" in items:
        return True, False
    named = [(key, inner) for key, inner in islice(items.items(), MEMBERS_MAX) if not isinstance(inner, _SCALARS)]
    is_state_dict = library_private.is_state_dict(value)
    has_weights = is_state_dict or any(
        isinstance(key, str) and _WEIGHTS.fullmatch(key) and _has_tensor(inner, DEPTH) for key, inner in named
    )
    has_optimizer = False
    if isinstance(value, list | tuple):
        named = list(enumerate(value[:8]))
    for _, inner in named if depth and not is_state_dict else ():
        optimizer, weights = _holds(inner, depth - 1)
        has_optimizer, has_weights = has_optimizer or optimizer, has_weights or weights
    return has_optimizer, has_weights


def _has_tensor(value: object, depth: int) -> bool:
    """A configuration may have the key `model` too. In an outline, a tensor is the result of a call."""
    if hasattr(type(value), "dtype") or (isinstance(value, Outlined) and value.state is None):
        return True
    items = _items(value)
    members = value[:8] if isinstance(value, list | tuple) else islice(items.values(), MEMBERS_MAX)
    is_known = "data_offsets" in items or library_private.are_of_module(items)  # the first is a tensor of safetensors
    return is_known or (depth > 0 and any(_has_tensor(member, depth - 1) for member in members))
