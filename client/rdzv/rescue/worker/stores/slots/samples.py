"""Some elements of many tensors, which each step compares. This runs kernels on a GPU."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from torch import Tensor

from rdzv.compat import torch_private
from rdzv.state import tensors
from rdzv.state.changes import ElementProbe, ProbedElements


class Views:
    """Views of some elements of each tensor, from near its beginning to its end."""

    def __init__(self, found: Sequence[Tensor], like: Views | None = None) -> None:
        """`like`: those of the sources, if these tensors are their contiguous copies on any device."""
        are_flat = [it.is_contiguous() and it.itemsize <= 8 and not (it.is_conj() or it.is_neg()) for it in found]
        flat, odd = (by_kind(found, (at for at, it in enumerate(are_flat) if it is want)) for want in (True, False))
        self._kinds: tuple[list[list[int]], list[list[int]]] = (flat, odd) if like is None else like._kinds
        self._samplers = [ElementProbe([found[at] for at in kind]) for kind in self._kinds[0]]
        self._views = [[_sample(found[at].detach()) for at in kind] for kind in self._kinds[1]]

    def copy(self) -> list[ProbedElements]:
        """This does not wait for a GPU."""
        odd = map(torch_private.flat_copy, self._views)
        return [*(it.take() for it in self._samplers), *(ProbedElements((), views=([], [[it]])) for it in odd)]

    def have(self, copies: Sequence[ProbedElements]) -> bool:
        return all(before.equals(now) for before, now in zip(copies, self.copy(), strict=True))


def by_kind(found: Sequence[Tensor], places: Iterable[int]) -> list[list[int]]:
    """Group the places of tensors that have elements, by type and device."""
    kinds = defaultdict(list)
    for at in places:
        if found[at].numel():
            kinds[found[at].dtype, found[at].device].append(at)
    return list(kinds.values())


def _sample(tensor: Tensor) -> Tensor:
    """It goes by indices, because a tensor and its copy may have different strides."""
    steps = [max(1, (size - 1) // (1 if at else tensors.SAMPLE)) for at, size in enumerate(tensor.shape)]
    return tensor[tuple(slice((size - 1) % step, None, step) for size, step in zip(tensor.shape, steps, strict=True))]
