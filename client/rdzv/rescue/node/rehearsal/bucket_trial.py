"""Try each request that the real job needs of its bucket, with this node's keys."""

from __future__ import annotations

import secrets

from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.rescue.storage.places.storage import open_storage
from rdzv.state.errors import Refused, reason

TRIAL_S = 60.0
CONTENT = b"rdzvrun --rehearse has written this file. You may delete it.\n"


async def run(place: str) -> str:
    """Return the result of `problem_of`, or a line about a store that hangs."""
    try:
        return await run_blocking(lambda: problem_of(place), within_s=TRIAL_S)
    except TimeoutError:
        return f"{place} has not answered within {TRIAL_S:.0f} s"


def problem_of(place: str) -> str:
    """Return a line about the first request that fails, or an empty one. Blocks."""
    folder = f"rehearsal-{secrets.token_hex(8)}"
    name = f"{folder}/trial"
    doing = "list"
    try:
        storage = open_storage(place)
        storage.names(folder)
        doing = "write to"
        storage.put(name, iter([CONTENT]))  # in parts like a shard, which may need more rights
        doing = "read from"
        try:
            content = storage.get(name, range(len(CONTENT)))
        except (OSError, Refused):
            with suppress(OSError, Refused):
                storage.delete([name])
            raise
        doing = "delete in"
        storage.delete([name])
    except (OSError, Refused) as error:
        return f"this node cannot {doing} {place}: {reason(error)}"
    return "" if content == CONTENT else f"{place} returns other bytes than this node has written"
