"""The words for a kill for lack of memory, which people often take for that of a GPU. Pure.

Only the node knows its limit. It adds a last line to the text of the failure, so that every daemon stores and shows it.
"""

from __future__ import annotations

import re

from rendezvousd.common.text import size_text

_LINE = re.compile(r"\((host memory, limit [\d.]{1,20} [MG]B)\)[^\n]*\Z")


def host_memory(limit_bytes: int) -> str:
    """Return the name of the memory with its limit. 0: that is unknown."""
    return f"host memory, limit {size_text(limit_bytes)}" if limit_bytes else "host memory"


def with_limit(text: str, limit_bytes: int) -> str:
    """Return the text of a failure with that line."""
    line = f"The workers and loaders of this node need more RAM than they have ({host_memory(limit_bytes)})."
    return f"{text}\n{line}".lstrip("\n")


def memory_in(text: str) -> str:
    """Return `host_memory` for the failure with this text."""
    found = _LINE.search(text)
    return host_memory(0) if found is None else found[1]
