"""Warn a script that makes its default process group a second time in the same bootstrap store.

torch uses the same keys for each default group. A rank that comes early then reads the closed port of a peer.
"""

from __future__ import annotations

import functools
import os
import sys

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from types import ModuleType
    from typing import Any

MODULE = "torch.distributed.distributed_c10d"
WARNING = """rdzv: warning: init_process_group() is called again, and may read stale keys of the destroyed group.
rdzv: Keep the first group, or give each further one its own prefix:
rdzv:   store, rank, size = next(dist.rendezvous("env://"))
rdzv:   dist.init_process_group(store=dist.PrefixStore("second", store), rank=rank, world_size=size)
"""


def watch(module: ModuleType) -> None:
    """Count the calls with which `init_process_group` connects to a store."""
    stock, calls = getattr(module, "rendezvous", None), []
    if stock is None:
        return

    @functools.wraps(stock)
    def rendezvous(url: str, rank: int = -1, world_size: int = -1, **named: Any) -> Any:
        env = os.environ
        is_alone = world_size == 1 or (world_size == -1 and env.get("WORLD_SIZE") == "1")
        if url.startswith(("env:", "tcp:")) and env.get("TORCHELASTIC_USE_AGENT_STORE") == "True" and not is_alone:
            calls.append((url, env.get("MASTER_ADDR"), env.get("MASTER_PORT")))
            if calls.count(calls[-1]) == 2 and env.get("LOCAL_RANK") == "0":
                sys.stderr.write(WARNING)
        return stock(url, rank, world_size, **named)

    vars(module)["rendezvous"] = rendezvous
