"""The rendezvous backend for stock torchrun: `torchrun --rdzv-backend=rendezvousd ...`.

torch loads the entry points of the group `torchrun.handlers` in every program that imports `torch.distributed.elastic`.
So this module imports nothing else before a handler is created.

torch 2.4 has no such entry points. There, or if this package is not installed, use `python -m rdzv.torchrun` in place
of `torchrun`: it is the same program with the backend registered. Programs that launch from Python call `register`
first.

The workers of such a node belong to torch's own agent. The modules of this folder are private:

    torch's agent ──next_rendezvous, num_nodes_waiting, store──→ Handler ──→ Node (a thread) ──→ TorchNode ──→ daemon

handler.py          torch's RendezvousHandler, which its agent calls
agent_store.py      the store in which torch's agents exchange ranks, answered from the daemon's assignment
thread.py           calls from the agent's thread into the thread with the daemon connection
driver.py           the node: executes the orders of rdzv.node.agent, without its own workers
session_process.py  the daemon connection, in a separate process without torch
bootstrap.py        the bootstrap stores
parameters.py       describes the node by torch's parameters and our keys
torch_internals.py  values that torch's launcher does not pass to a handler
exits.py            how the node's end is reported to torch or to the user
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from rdzv.torchrun.backend import BACKEND


def get_handler() -> Callable[[Any], Any]:
    """Return the function that makes a torch RendezvousHandler from torch's RendezvousParameters."""
    return create_handler


def create_handler(params: Any) -> Any:
    """Return the handler of one node. Raises ValueError if the parameters are wrong; its text is for users.

    The handler connects to a daemon at its first rendezvous.
    """
    from rdzv.node.cli.arguments import UsageError
    from rdzv.node.hosting.host_rule import HostingError
    from rdzv.node.hosting.own_daemon import NotServing
    from rdzv.torchrun.exits import failed
    from rdzv.torchrun.handler import Handler
    from rdzv.torchrun.parameters import node_options, prepare
    from rdzv.torchrun.torch_internals import launch_config, launch_entry
    from rendezvousd.common.exit_codes import USAGE

    try:
        return Handler(*prepare(node_options(params, launch_config(), launch_entry(), os.environ)))
    except (UsageError, HostingError, NotServing, ValueError) as error:
        raise failed(ValueError(str(error)), USAGE) from None


def register() -> None:
    """Register the backend with torch, for versions that have not found it by its entry point."""
    from torch.distributed.elastic.rendezvous import rendezvous_handler_registry

    rendezvous_handler_registry.register(BACKEND, create_handler)


def main() -> None:
    """Run torchrun with the backend registered."""
    from torch.distributed.run import main as torchrun

    register()
    torchrun()
