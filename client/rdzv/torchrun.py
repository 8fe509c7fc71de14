"""The rendezvous backend for stock torchrun: `torchrun --rdzv-backend=rendezvousd ...`.

torch loads the entry points of the group `torchrun.handlers` in every program that imports `torch.distributed.elastic`.
So this module imports nothing else before a handler is created.

torch 2.4 has no such entry points. There, or if this package is not installed, use `python -m rdzv.torchrun` in place
of `torchrun`: it is the same program with the backend registered. Programs that launch from Python call `register`
first.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from rdzv.torch_agent import BACKEND


def get_handler() -> Callable[[Any], Any]:
    """Return the function that makes a torch RendezvousHandler from torch's RendezvousParameters."""
    return create_handler


def create_handler(params: Any) -> Any:
    """Return the handler of one node. Raises ValueError if the parameters are wrong; its text is for users.

    The handler connects to a daemon at its first rendezvous.
    """
    from rdzv.node.cli.arguments import UsageError
    from rdzv.node.hosting.host_rule import CannotHost
    from rdzv.node.hosting.own_daemon import NotServing
    from rdzv.torch_agent.exits import failed
    from rdzv.torch_agent.handler import Handler
    from rdzv.torch_agent.parameters import node_options, prepare
    from rdzv.torch_agent.torch_internals import launch_config, launch_entry
    from rendezvousd.common.exit_codes import USAGE

    try:
        return Handler(*prepare(node_options(params, launch_config(), launch_entry(), os.environ)))
    except (UsageError, CannotHost, NotServing, ValueError) as error:
        raise failed(ValueError(str(error)), USAGE) from None


def register() -> None:
    """Register the backend with torch, for versions that have not found it by its entry point."""
    from torch.distributed.elastic.rendezvous import rendezvous_handler_registry

    # By its importable name, because with -m this module is `__main__`, which is another object.
    from rdzv.torchrun import create_handler as creator

    rendezvous_handler_registry.register(BACKEND, creator)


def main() -> None:
    """Run torchrun with the backend registered."""
    from torch.distributed.run import main as torchrun

    register()
    torchrun()


if __name__ == "__main__":
    main()
