"""Several optimizers of a loop, in the place of the one that a `Training` takes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from typing import Any

from torch import Tensor

from rdzv.rescue.shards.parts import Parts, parts_of
from rdzv.state import modules


class Optimizers:
    def __init__(self, parts: Sequence[Any]) -> None:
        self.parts, self.state = parts, _States(parts)

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return [group for it in self.parts for group in it.param_groups]

    def state_dict(self) -> dict[str, Any]:
        found = [it.state_dict() for it in self.parts]
        return {
            "state": {(at, number): state for at, it in enumerate(found) for number, state in it["state"].items()},
            "param_groups": [group for it in found for group in it["param_groups"]],
            "parts": [it | {"state": None, "param_groups": len(it["param_groups"])} for it in found],
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        groups = iter(saved["param_groups"])
        for at, (optimizer, rest) in enumerate(zip(self.parts, saved["parts"], strict=True)):
            state = {number: it for (owner, number), it in saved["state"].items() if owner == at}
            own = [next(groups) for _ in range(rest["param_groups"])]
            optimizer.state.clear()  # or it would exist twice
            optimizer.load_state_dict(rest | {"state": state, "param_groups": own})


class _States(MutableMapping[Tensor, Any]):
    """Their states, by weight."""

    def __init__(self, parts: Sequence[Any]) -> None:
        self._parts = parts
        self._owners = {id(weight): it for it in parts for weight in modules.optimized([it])}

    def __getitem__(self, weight: Tensor) -> Any:
        return self._of(weight)[weight]

    def __setitem__(self, weight: Tensor, state: Any) -> None:
        self._of(weight)[weight] = state

    def __delitem__(self, weight: Tensor) -> None:
        del self._of(weight)[weight]

    def __iter__(self) -> Iterator[Tensor]:
        return (weight for it in self._parts for weight in it.state)

    def __len__(self) -> int:
        return sum(len(it.state) for it in self._parts)

    def clear(self) -> None:
        for it in self._parts:
            it.state.clear()

    def _of(self, weight: Tensor) -> Any:
        owner = self._owners.get(id(weight)) or next(it for it in self._parts if weight in it.state)
        return owner.state


class PartsOfSeveral(Parts):
    """The shards of `Optimizers`."""

    def obstacle(self) -> str:
        if len(self.trained) != len(modules.optimized([self.optimizer])):
            return "two optimizers update the same shards"
        found = [parts_of(self._model, it) for it in self.optimizer.parts]
        problems = ("only some of its optimizers are sharded" if it is None else it.obstacle() for it in found)
        return next(filter(None, problems), "")
