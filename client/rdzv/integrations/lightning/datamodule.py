"""Tell the data of a trainer's loaders from the other attributes of its datamodule, which each step carries."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any

from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from rdzv.rescue.training_state import SLOW_OBJECTS
from rdzv.state import tensors
from rdzv.state.objects import reach
from rdzv.state.objects.graph import ObjectGraph

DEPTH = 4  # of data sets in data sets


def without_data(datamodule: Any, loaders: list[Any]) -> reach.Members:
    """Return its attributes, except the data of these loaders. That is followed around its loads."""
    own = [it for it in parts_of(loaders).values() if hasattr(type(it), "__getitem__") and type(it) is not dict]
    data = {id(it): it for it in (*own, *_with_samplers(loaders))}
    return reach.Members(vars(datamodule), lambda name, it: name != "trainer" and not _is_among(it, data))


def leave_out_new_data(
    graph: ObjectGraph, owners: Iterable[object], make: Callable[[], None], loaders: Callable[[], list[Any]]
) -> None:
    """Make the loaders of the validation. Each round does so, and then has their parts in the same attributes."""
    before = [(node, dict(node.place)) for it in owners if (node := graph.node_of(it)) is not None]
    make()
    data = {id(it): it for it in (*parts_of(loaders()).values(), *_with_samplers(loaders()))}
    for node, old in before:
        node.accept({key: it for key, it in node.pairs() if old.get(key) is not it and _is_among(it, data)})


def _with_samplers(loaders: list[Any]) -> list[object]:
    found = (it for it in loaders if isinstance(it, DataLoader))
    return [
        *loaders,
        *(part for it in found for part in (it.dataset, it.sampler, it.batch_sampler) if part is not None),
    ]


def _is_among(value: Any, data: dict[int, object]) -> bool:
    """A list or a dictionary counts if it has nothing else."""
    if id(value) in data or type(value) not in (dict, list, tuple) or not value:
        return id(value) in data
    return all(id(it) in data for it in islice(value.values() if type(value) is dict else value, SLOW_OBJECTS))


def parts_of(found: Iterable[Any]) -> dict[str, object]:
    """Return the data sets and the collators of these loaders with their attributes, by name."""
    level = {
        f"{name}{at}": getattr(it, name, None) for at, it in enumerate(found) for name in ("dataset", "collate_fn")
    }
    parts = dict(level)
    for _ in range(DEPTH):
        level = {f"{name}.{key}": part for name, it in level.items() for key, part in _members_of(it)}
        parts |= level
        level = {name: it for name, it in level.items() if isinstance(it, Dataset | list | tuple)}
    return {name: it for name, it in parts.items() if type(it) not in tensors.CONSTANT}


def _members_of(value: Any) -> Iterable[tuple[object, object]]:
    if type(value) in (list, tuple):
        is_of_parts = 0 < len(value) <= SLOW_OBJECTS and isinstance(value[0], Dataset | Tensor)
        return enumerate(value if is_of_parts else ())
    return dict(getattr(value, "__dict__", {})).items()
