"""Print tables, texts and JSON on standard output: in colour and cut to the width on a terminal, plain when piped."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from itertools import zip_longest
from typing import Any

import msgspec

from rdzv.operator.safe_text import paragraph
from rendezvousd.common.text import one_line

STYLES = {
    "running": "green",
    "succeeded": "green",
    "leads": "green",
    "failed": "bold red",
    "not-served": "bold red",
    "away": "red",
    "waiting": "yellow",
    "stopping": "yellow",
    "cooling down": "yellow",
    "silent": "yellow",
    "getting ready": "yellow",
}

GAP = 2  # between two columns
LAST_MIN = 12  # of the last column


class Printer:
    """Prints in the format of `-o`."""

    def __init__(self, form: str) -> None:
        self.form = form
        self.console: Any = None
        if sys.stdout.isatty() and form in ("table", "text"):  # wide tables are for wide terminals, or for less -S
            from rich.console import Console

            self.console = Console(highlight=False, markup=False, emoji=False)

    @property
    def for_programs(self) -> bool:
        return self.form in ("json", "yaml")

    @property
    def wide(self) -> bool:
        return self.form == "wide"

    def records(
        self, value: Any, *, columns: Sequence[str], rows: Sequence[Sequence[str]], below: Sequence[str] = ()
    ) -> None:
        """Print records: as JSON, their names only, or as a table whose first column has the names."""
        if self.for_programs:
            self.value(value)
        elif self.form == "name":
            for row in rows:
                sys.stdout.write(f"{one_line(row[0])}\n")
        else:
            self.table(columns, rows, below)

    def value(self, value: Any, *, one_of_many: bool = False) -> None:
        """Print a value for programs. `one_of_many`: as a line of JSON, or a document of a YAML stream."""
        if self.form == "yaml":
            sys.stdout.write("---\n" * one_of_many + msgspec.yaml.encode(value).decode())
            return
        data = msgspec.json.encode(value)
        sys.stdout.write((data if one_of_many else msgspec.json.format(data)).decode() + "\n")

    def text(self, text: str, style: str = "", *, wraps: bool = True) -> None:
        """Print a paragraph. Without `wraps`, a long line stays whole, so that a path in it can be copied."""
        text = paragraph(text)
        if self.console is None:
            sys.stdout.write(f"{text}\n")
        else:
            self.console.print(text, style=style or None, soft_wrap=not wraps)

    def line(self, head: str, text: str) -> None:
        """Print a line with a head. On a terminal, a long text continues below its beginning."""
        text = one_line(text)
        if self.console is None:
            sys.stdout.write(f"{head}  {text}\n")
            return
        from rich.table import Table

        grid = Table.grid(padding=(0, 2, 0, 0))
        grid.add_column(no_wrap=True, style="dim")
        grid.add_column()
        grid.add_row(head, text)
        self.console.print(grid)

    def table(self, columns: Sequence[str], rows: Sequence[Sequence[str]], below: Sequence[str] = ()) -> None:
        """`below`: on a terminal, a text under each row, which is not cut."""
        if self.console is None:
            for cells in fitted(columns, rows, None):
                sys.stdout.write(f"{'  '.join(cells).rstrip()}\n")
            return
        from rich.style import Style

        # rich's own tables take a minute for 10,000 nodes
        styles = {name: Style.parse(style) for name, style in {**STYLES, **dict.fromkeys(columns, "bold")}.items()}
        for cells, text in zip_longest(fitted(columns, rows, self.console.width), ("", *below)):
            if self.console.color_system is not None:
                cells = [styles[name].render(it) if (name := it.rstrip()) in styles else it for it in cells]
            sys.stdout.write(f"{'  '.join(cells).rstrip()}\n")
            if text:
                sys.stdout.write(f"  {one_line(text)}\n")


def fitted(columns: Sequence[str], rows: Sequence[Sequence[str]], width: int | None) -> Iterator[list[str]]:
    """Yield the cells of each line of a table, with equal widths. If the table is wider than `width`, the last column
    gives way, and then the widest others."""
    rows = [[one_line(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(columns, *rows, strict=True)]
    over = 0 if width is None else sum(widths) + GAP * (len(widths) - 1) - width
    if over > 0:
        cut = min(over, max(0, widths[-1] - LAST_MIN))
        widths[-1] -= cut
        for _ in range(over - cut):
            widths[widths.index(max(widths))] -= 1
    for row in (columns, *rows):
        yield [
            cell.ljust(size) if len(cell) <= size else f"{cell[: size - 1]}…"
            for cell, size in zip(row, widths, strict=True)
        ]
