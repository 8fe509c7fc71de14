"""Find the parameters that the training has made and given to an optimizer."""

from __future__ import annotations

from torch.nn import Module, Parameter
from torch.optim import Optimizer

from rdzv.rescue.observer import GraphPart, LeftOut, Watch

OF_PASS = "@"  # a loop ends the names of all objects that a pass finds with this
REPLACED = LeftOut("a new parameter; make it at its full size before the training")


def replaced(graph: Watch) -> dict[str, LeftOut]:
    """Return them by their names in the model."""
    return _by_steps(graph) | _between_passes(graph)


def is_split(graph: Watch) -> bool:
    """Return whether a restore has given an optimizer a new parameter that no model has."""
    of_models = {id(weight) for model in graph.of_kind(Module).values() for weight in model.parameters()}
    return bool(_optimized(graph) - of_models - graph.names.keys())


def _optimized(graph: Watch) -> set[int]:
    groups = (group for found in graph.of_kind(Optimizer).values() for group in vars(found).get("param_groups", ()))
    return {id(weight) for group in groups for weight in group["params"]}


def _between_passes(graph: Watch) -> dict[str, LeftOut]:
    """The next round would run the top of the epoch again, before the optimizer has its state."""
    older = (node for node in graph.section(GraphPart.SETTINGS).dirty() if not node.name.endswith(OF_PASS))
    names = (name for node in older for name in node.encoded.names if name.endswith(OF_PASS))
    return {name: REPLACED for name in names if isinstance(graph.named.get(name), Parameter)}


def _by_steps(graph: Watch) -> dict[str, LeftOut]:
    """A restore would give the model and the optimizer separate objects."""
    new = {address for node in graph.section(GraphPart.SETTINGS).dirty() for address in node.encoded.keys}
    if not new:
        return {}
    new &= _optimized(graph)
    nodes = graph.section(GraphPart.OBJECTS).dirty() if new else ()
    return {node.encoded.keys[address]: REPLACED for node in nodes for address in new & node.encoded.keys.keys()}
