"""The macro `${16/world_size}` in a script's arguments, with which any script can keep its global batch."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable

from rdzv.node.cli.arguments import UsageError
from rdzv.node.cli.services import MacroError
from rendezvousd.common.values import DIVIDEND_MAX

# As with ${local_rank}, a second dollar sign escapes it.
_MACRO = re.compile(r"\$(\$)?\{ *(\d{1,20}) */ *world_size *\}", re.ASCII)


def dividend_of_nodes(words: Iterable[str], workers: int, sizes: range) -> int:
    """Return the number that the nodes of each round must divide. 0: the words have no such macro.

    `workers`: of each node. `sizes`: the numbers of nodes that the other options allow. Raises UsageError if none fits.
    """
    numbers = [int(found[2]) for word in words for found in _MACRO.finditer(word) if not found[1]]
    if wrong := [number for number in numbers if not 0 < number <= DIVIDEND_MAX]:
        raise UsageError(f"${{{wrong[0]}/world_size}}: expected a number from 1 to {DIVIDEND_MAX}")
    if not numbers:
        return 0
    dividend = math.gcd(*numbers)
    if dividend % workers or all(dividend // workers % nodes for nodes in sizes):
        macros = " and ".join(f"${{{number}/world_size}}" for number in dict.fromkeys(numbers))
        raise UsageError(
            f"{macros}: no size of --nnodes, with --nproc-per-node={workers}, divides that; "
            f"give a multiple of {workers * sizes[0]}"
        )
    return dividend // workers


def expand(word: str, world_size: int) -> str:
    """Return the word with the quotients of this round. Raises MacroError."""

    def quotient(found: re.Match[str]) -> str:
        if found[1]:
            return found[0][1:]
        if int(found[2]) % world_size:
            raise MacroError(f"{found[0]} has no value at {world_size} ranks; give all nodes the same --nproc-per-node")
        return str(int(found[2]) // world_size)

    return _MACRO.sub(quotient, word)
