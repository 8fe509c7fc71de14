"""Names and texts come from other users' jobs. They must not control this terminal, nor look like further lines."""

from __future__ import annotations

import shlex

from rendezvousd.common.text import one_line


def paragraph(text: str) -> str:
    """Escape control characters, but no line ends."""
    return "\n".join(map(one_line, text.split("\n")))


def argument(name: str) -> str:
    """Return a name as the first positional argument of a command that people copy into a shell."""
    return f"-- {shlex.quote(name)}" if name.startswith("-") else shlex.quote(name)
