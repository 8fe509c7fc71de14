"""Read and restore the state of a trainer at another moment than its update, such as when it makes a loader."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any

from torch import Tensor
from torch.nn import Parameter

from rdzv.rescue.observer import GraphPart, LeftOut, Watch
from rdzv.rescue.worker.restore import Restore
from rdzv.rescue.worker.run import Run
from rdzv.rescue.worker.tensor_keys import OTHER
from rdzv.state import tensors


class ObservedState:
    """Implements `extensions.Observed`."""

    def __init__(self, run: Run, present_restore: Callable[[], object]) -> None:
        self._run, self._present_restore = run, present_restore

    @property
    def is_disabled(self) -> bool:
        return bool(self._run.problem)

    @property
    def graph(self) -> Watch:
        return self._run.state.graph

    @property
    def roots(self) -> list[object]:
        return [it for _, it in self._run.state.objects.others]

    def small(self) -> dict[str, Any]:
        return self._run.state.small([GraphPart.OBJECTS], is_audit=True)

    def large(self) -> dict[str, Tensor]:
        return {
            name: it.detach()
            for (name, kind), it in self._run.state.large.found().items()
            if kind == OTHER and tensors.is_plain(it) and not isinstance(self.graph.named.get(name), Parameter)
        }

    def restore(self, small: Mapping[str, Any], large: Mapping[str, Tensor]) -> None:
        restore, graph = self._present_restore(), self.graph
        assert isinstance(restore, Restore)
        with self._run.restoring():
            restore.restore_earlier(small)
        graph.capture_part(GraphPart.OBJECTS, is_audit=False)
        for name, it in (graph.new_large(GraphPart.OBJECTS) | graph.tensors.all).items():
            if name in large and large[name].shape == it.shape:
                tensors.put_elements(it, large[name])

    def name_left_out(self, found: Mapping[str, LeftOut]) -> None:
        self._run.left_out.note(found)

    def disable(self, why: str) -> None:
        self._run.problem = why

    def disabling_on_error(self) -> AbstractContextManager[None]:
        return self._run.disabling_on_error()
