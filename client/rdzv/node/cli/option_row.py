"""The type of a row of option_table.py."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Argument:
    """One option of rdzvrun. Its flags, its variable, its line in the help and its completion are derived from this."""

    name: str
    value: str | None  # its placeholder in the help; None: a flag
    help: str
    # Returns the value of `field`. None: the meaning depends on other options, so `options.parse` reads the text.
    read: Callable[[str], object] | None = None
    short: str | None = None
    variable: bool = True  # PET_NAME sets its default
    ours: bool = False  # torchrun does not have it
    is_list: bool = False  # if it is given several times, its values are joined with commas

    @property
    def field(self) -> str:
        """Return the name of the field of `Options` that has its type and its default."""
        return f"{self.dest}_s" if self.value == "SECONDS" else self.dest

    @property
    def dest(self) -> str:
        return self.name.replace("-", "_")

    @property
    def environment(self) -> str:
        return f"PET_{self.dest.upper()}"

    @property
    def spellings(self) -> tuple[str, ...]:
        return (f"--{self.name}",) if "-" not in self.name else (f"--{self.name}", f"--{self.dest}")
