"""The tensors that one rank copies into its slots."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from torch import Tensor

from rdzv.rescue.worker.tensor_keys import COPIES, Key
from rdzv.state import tensors
from rdzv.state.errors import Refused
from rdzv.state.shards import locals_of


@dataclass(kw_only=True)
class ShardTensors:
    """What the next copy of this rank has. Its owner changes it between two copies."""

    found: dict[Key, Tensor] = field(default_factory=dict)
    replicas: tuple[int, ...] = (0,)  # the ranks with the same tensors
    is_portable: bool = False  # another number of ranks can load the shards
    is_on_each_node: bool = False  # each node has a whole snapshot
    is_on_two_hosts: bool = False  # each shard has a replica on another host, and the folder is shared
    is_odd: bool = False  # they differ from those of its replicas, so no round may find their copy
    may_grow: bool = False  # the first step has overflowed, and made no moments
    verify: Callable[[], object] = bool  # the copy's thread calls it when the GPU has finished the step

    def expected_bytes(self) -> int:
        return (COPIES if self.may_grow else 1) * sum(int(it.nbytes) for it in locals_of(self.found.values()))

    def check(self) -> None:
        """Raise Refused if these tensors cannot be copied."""
        found = locals_of(self.found.values())
        if odd := [it for it in found if not tensors.is_readable(it)]:
            raise Refused(f"its shards are no plain tensors ({', '.join(sorted({type(it).__name__ for it in odd}))})")
        if kinds := {it.device.type for it in found} - {"cpu", "cuda"}:
            raise Refused(f"the device {kinds.pop()} is not tested")
