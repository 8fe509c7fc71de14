"""Find the parameters that a step has made and given to an optimizer."""

from __future__ import annotations

from torch.nn import Parameter

from rdzv.observer import GraphPart, LeftOut, Watch

REPLACED = LeftOut("a new parameter; make it at its full size before the training")


def replaced(graph: Watch) -> dict[str, LeftOut]:
    """Return them by their names in the model. A restore would give the model and the optimizer separate objects."""
    settings = graph.new_large(GraphPart.SETTINGS).values()
    optimized = {id(tensor) for tensor in settings if isinstance(tensor, Parameter)}
    if not optimized:
        return {}
    return {name: REPLACED for name, tensor in graph.new_large(GraphPart.OBJECTS).items() if id(tensor) in optimized}
