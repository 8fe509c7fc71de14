"""Report the end of a node: as torch's exception to a program that launches from Python, and as one line under
torchrun.

torchrun would print an exception of the rendezvous as a traceback through its own agent, with the reason at its end.
"""

from __future__ import annotations

import logging
import sys
from pathlib import Path

log = logging.getLogger("rdzv.torchrun")


def is_torchrun() -> bool:
    """Return whether this process is only torchrun."""
    spec = getattr(sys.modules.get("__main__"), "__spec__", None)
    module = spec.name if spec is not None else ""
    return module in ("torch.distributed.run", "rdzv.torchrun.__main__") or Path(sys.argv[0]).name == "torchrun"


def failed(error: BaseException, code: int = 1) -> BaseException:
    """Return the exception to raise for this error."""
    if not is_torchrun():
        return error
    log.error("rendezvousd: %s", str(error).partition("\n")[0])
    return SystemExit(code)
