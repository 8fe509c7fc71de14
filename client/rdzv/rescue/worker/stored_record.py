"""Typed records that a saved step has as dictionaries, because `torch.load(weights_only=True)` refuses classes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, ClassVar, TypeVar

RecordT = TypeVar("RecordT", bound="StoredRecord")


@dataclass(frozen=True, kw_only=True)
class StoredRecord:
    """The base of a position. A new field needs a default for the files of earlier releases."""

    KEYS: ClassVar[Mapping[str, str]] = {}  # of the fields that are not stored under their names
    OMITTED: ClassVar[tuple[str, ...]] = ()  # fields that have no key while they are None

    @classmethod
    def of(cls: type[RecordT], stored: Mapping[str, Any]) -> RecordT:
        """Return the record in a dictionary, and ignore other keys. Raises TypeError if a required one is missing."""
        keys = {field.name: cls.KEYS.get(field.name, field.name) for field in fields(cls)}
        return cls(**{name: stored[key] for name, key in keys.items() if key in stored})

    def stored(self) -> dict[str, Any]:
        """Return the dictionary for a saved step. Its values are not copied."""
        return {
            self.KEYS.get(name, name): value
            for name, value in vars(self).items()
            if value is not None or name not in self.OMITTED
        }
