"""Give a new worker the attributes of modules that all ranks agree on. rdzv.state.layer_attributes has the rule."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

import torch

from rdzv.inprocess import contents
from rdzv.state import plain, values
from rdzv.state.layer_attributes import Attributes, is_constant, outline
from rdzv.state.modules import Name

Key: TypeAlias = tuple[Name, str]  # of a module, and of its attribute
Changed: TypeAlias = dict[Key, Any]  # as plain data


class SharedAttributes:
    """The tracker of a state has one."""

    def __init__(self) -> None:
        self._all: Attributes[Name] = Attributes()
        self._apart: set[Key] = set()  # they differ between the ranks

    def follow(self, modules: Mapping[Name, torch.nn.Module]) -> None:
        self._all.follow(modules)

    def changed(self) -> Changed:
        """Return a copy of the attributes that the script has changed."""
        return {key: it.clone() if isinstance(it, torch.Tensor) else it for key, it in self._all.small().items()}

    def put_back(self, changed: Changed) -> None:
        """Undo all changes since this result of `changed`."""
        self._all.restore_small(changed)

    def to_compare(self) -> dict[Key, Any]:
        """Return this rank's argument of `compare`."""
        constants, others = _split(self._all.small())
        return constants | {key: contents.digest(it) for key, it in others.items()}

    def compare(self, ranks: Sequence[Mapping[Key, Any]]) -> None:
        """Find the attributes that belong to a rank. `ranks`: the values of each one at the same step."""
        keys = {key for it in ranks for key in it}
        self._apart |= {key for key in keys if len({repr(it.get(key, ...)) for it in ranks}) > 1}

    def describe(self, changed: Changed) -> dict[str, Any]:
        """Return what `apply` needs in another process. Checkpoints have it, so its keys must not change."""
        constants, others = _split({key: it for key, it in changed.items() if key not in self._apart})
        return {"changed": constants, "contents": others, "apart": set(self._apart), "digests": self._digests()}

    def apply(self, described: Mapping[str, Any], device: torch.device | None) -> list[str]:
        """Take over the attributes of another process. Return the names of those that still differ."""
        self._apart |= described["apart"]
        mine, theirs = self._all.small(), dict(described.get("contents", {}))
        for key, value in described["changed"].items():
            with suppress(plain.Unfit):
                theirs[key] = plain.read(value)
        # A checkpoint without `contents` has only constants, so this worker keeps its other values.
        kept = self._apart if "contents" in described else self._apart | _split(mine)[1].keys()
        lost = self._all.restore_small({key: it for key, it in mine.items() if key in kept} | theirs, device)
        digests, modules = self._digests(), {key[0] for key, _ in self._all.items()}
        compared = {key: it for key, it in described["digests"].items() if key[0] in modules and key not in theirs}
        differing = {key for key, digest in compared.items() if digests.get(key) != digest}
        differing |= {key for key in lost if key[0] in modules} | (self._apart - mine.keys())
        return [".".join(filter(None, (*name, attribute))) for name, attribute in sorted(differing)]

    def _digests(self) -> dict[Key, bytes]:
        found: dict[Key, bytes] = {}
        by_id: dict[int, bytes] = {}  # each layer of a model may refer to the same configuration
        for key, value in self._all.items():
            if not is_constant(value):
                if id(value) not in by_id:
                    by_id[id(value)] = contents.digest(outline(value))
                found[key] = by_id[id(value)]
        return found


def _split(changed: Changed) -> tuple[dict[Key, Any], Changed]:
    """Return the constants, which are sent and saved as they are, and the other values."""
    constants = {}
    for key, it in changed.items():
        with suppress(plain.Unfit):
            if not isinstance(it, list | dict | torch.Tensor) and is_constant(value := plain.fill(None, it)):
                constants[key] = value
    return constants, {key: values.snapshot(it) for key, it in changed.items() if key not in constants}
