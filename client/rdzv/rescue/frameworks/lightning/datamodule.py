"""Tell the data of a trainer's loaders from the other attributes of its datamodule, which each step carries."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any

from torch import Tensor
from torch.utils.data import Dataset

from rdzv.rescue.observer import Members, Watch
from rdzv.state import policy, tensors

DEPTH = 4  # of data sets in data sets
NAME = "datamodule"


def attributes_of(datamodule: Any) -> Members:
    return Members(vars(datamodule), lambda name, _: name != "trainer")


def leave_out_data(graph: Watch, loaders: list[Any]) -> None:
    """Stop following the data sets and samplers of these loaders, if only the datamodule has led to them.
    `TrainerData` carries those of the training, and `ValidationData` those of the validation."""
    if data := [it for it in data_of(loaders) if graph.names.get(id(it), "").startswith(f"{NAME}.")]:
        graph.hide(data)


def make_validation(
    graph: Watch, owners: Iterable[object], make: Callable[[], None], loaders: Callable[[], list[Any]]
) -> None:
    """Call `make`, and leave out the attributes of the `owners` to which it assigns parts of the new `loaders`."""
    before = [(node, dict(node.place)) for it in owners if (node := graph.node_of(it)) is not None]
    make()
    data = {id(it): it for it in (*parts_of(loaders()).values(), *data_of(loaders()))}
    for node, old in before:
        node.accept({key: it for key, it in node.pairs() if old.get(key) is not it and _is_among(it, data)})
    leave_out_data(graph, loaders())


def data_of(loaders: list[Any]) -> list[object]:
    """Return these loaders with their data sets and samplers."""
    parts = (getattr(it, name, None) for it in loaders for name in ("dataset", "sampler", "batch_sampler"))
    inner = (getattr(getattr(it, "dataset", None), "dataset", None) for it in loaders)  # that of a Subset has any class
    deeper = (it for it in parts_of(loaders).values() if isinstance(it, Dataset))
    return [it for it in (*loaders, *parts, *inner, *deeper) if it is not None]


def _is_among(value: Any, data: dict[int, object]) -> bool:
    """A list or a dictionary counts if it has nothing else."""
    if id(value) in data or type(value) not in (dict, list, tuple) or not value:
        return id(value) in data
    return all(id(it) in data for it in islice(value.values() if type(value) is dict else value, policy.SLOW_OBJECTS))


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
        is_of_parts = 0 < len(value) <= policy.SLOW_OBJECTS and isinstance(value[0], Dataset | Tensor)
        return enumerate(value if is_of_parts else ())
    return dict(getattr(value, "__dict__", {})).items()
