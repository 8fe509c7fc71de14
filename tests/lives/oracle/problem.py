"""A broken rule."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Problem:
    rule: str
    text: str
    console: str = ""  # in which a line could excuse it
    circumstances: frozenset[str] = frozenset()

    def __str__(self):
        return f"{self.rule}: {self.text}"
