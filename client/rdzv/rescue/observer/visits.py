"""The steps of a walk through the objects of a training, and the rules for where it goes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from itertools import islice
from typing import Any, NamedTuple

from torch import Tensor
from torch.nn import Module, Parameter
from torch.optim import Optimizer

from rdzv.compat.swallowed import suppress
from rdzv.rescue.observer import reach, statics, uses
from rdzv.rescue.observer.digests import is_of_script
from rdzv.rescue.observer.nodes import Node
from rdzv.state.policy import LAYER_DEPTH, LONG, SAMPLED, STATIC_DEPTH
from rdzv.state.tensors import CONSTANT


class GraphPart(str, Enum):
    """The parts of a graph that can be captured at different moments. Rescues have these words."""

    OBJECTS = "objects"
    SETTINGS = "settings"  # of optimizers, with all else that an update changes
    MOMENTS = "moments"  # the state that optimizers have for each weight
    OUTER = "outer"  # the variables around an epoch


class Visit(NamedTuple):
    """An object that a walk has reached."""

    name: str
    value: Any
    part: GraphPart
    depth: int = 0
    is_rarely_checked: bool = False
    static: object = None
    family: str = ""  # the outermost container of many members that it is in
    modules: int = 0  # around it, and itself. One of many counts as a layer at once
    is_named_last: bool = False  # see `policy.NAMED_LAST`

    @property
    def is_of_layer(self) -> bool:
        return self.modules >= LAYER_DEPTH


@dataclass
class InnerLayers:
    """What the walks have found in the inner layers of models. Later walks skip the layers that have not changed."""

    own: set[int] = field(default_factory=set)  # the ids of the objects that were first reached there
    entries: set[int] = field(default_factory=set)  # of those, through which a walk has entered
    others: dict[int, Visit] = field(default_factory=dict)  # the further objects that they reach
    codes: dict[int, object] = field(default_factory=dict)  # the classes and functions of their objects

    def note(self, of: Visit, member: Visit, *, is_first: bool) -> None:
        """Call this for each named member that a walk reaches in a layer. `is_first`: it has not reached it before."""
        if is_first and member.is_of_layer:
            self.own.add(id(member.value))
            self.entries.update(() if of.is_of_layer else [id(member.value)])
        elif of.is_of_layer and id(member.value) not in self.own:
            self.others.setdefault(id(member.value), member._replace(modules=0))

    def drop(self, ids: set[int]) -> None:
        self.own -= ids
        self.entries -= ids
        self.others = {at: it for at, it in self.others.items() if at not in ids}


def has_own_object(value: object, node: Node) -> bool:
    """Return whether this is an object of the script, or has one. Deep in a library, changes are those of caches."""
    return any(map(is_of_script, (value, *(it for _, it in node.pairs()))))


def is_entered(of: Visit, member: object) -> bool:
    """Return whether a walk goes on to a member. It gets to most global objects only through code that reads them."""
    if type(member) in CONSTANT:
        return False
    is_global = type(of.value) is reach.Members and of.static is of.value
    return not is_global or (statics.is_entered(member) and not uses.is_variable(of.value))


def has_iterator(value: Any) -> bool:
    return any(map(has_iterator, value[:SAMPLED])) if type(value) is tuple else reach.is_iterator(value)


def is_needed(visit: Visit) -> bool:
    """Return whether no rescue can do without this object."""
    is_of_update = visit.part in (GraphPart.SETTINGS, GraphPart.MOMENTS)
    is_root = not visit.depth and visit.static is None
    is_of_model = issubclass(type(visit.value), Module | Parameter | Optimizer)
    return is_of_update or is_root or is_of_model


def visits_beside(of: Visit) -> list[Visit]:
    found = statics.beside(of.value, of.name) if of.depth <= STATIC_DEPTH and type(of.value) is not dict else []
    return [Visit(name, it, GraphPart.OBJECTS, STATIC_DEPTH, static=it) for name, it in found]


def without_none(found: Mapping[str, Any]) -> dict[str, Any]:
    return {name: it for name, it in found.items() if it is not None}


def parts_in(row: Any, depth: int = 3) -> int:
    """Return about how many containers and arrays a row has."""
    if type(row) not in (dict, list, tuple) or not depth:
        return int(type(row).__name__ in ("Tensor", "ndarray"))
    return 1 + sum(parts_in(it, depth - 1) for it in islice(row.values() if type(row) is dict else row, SAMPLED))


def is_of_weights(place: Any) -> bool:
    """Return whether a long container may be an average of the weights, and not a data set."""
    first = next(iter(place.values() if isinstance(place, Mapping) else place))
    return isinstance(first, Tensor) and first.is_floating_point() and len(place) <= 16 * LONG


def has_hidden_state(value: object) -> bool:
    if issubclass(type(value), Module):
        return False
    with suppress(Exception):  # `isinstance` runs the code of a proxy
        return reach.is_generator(value) or isinstance(value, reach.Positioned) or reach.is_input_file(value)
    return False
