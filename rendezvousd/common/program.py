"""What a node runs, beyond its command. The protocol has a message with this name and these fields."""

from __future__ import annotations

from msgspec import Struct

ANY_COMMAND = "--rdzv-conf=same_command=0"
WORDS_MAX = 8192  # characters of `Command.words`


class Program(Struct, frozen=True, kw_only=True, gc=False):
    name: str = ""
    content: str = ""
    first_content: str = ""
    folder: str = ""
    lineage: str = ""
    is_pod: bool = False
    is_agreed: bool = False
    is_free: bool = False
    body: str = ""
    variables: str = ""
