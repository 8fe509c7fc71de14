"""Tell a bug of the restore from an error of the script, the data, a device or a peer.

Only the first would come again in each round. The others may pass, and must not cost the saved step.
"""

from __future__ import annotations

import re
import sys

from rdzv.api.links.link import is_secondary
from rdzv.compat import frames

_OF_BUGS = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    LookupError,
    NameError,
    RuntimeError,
    TypeError,
    ValueError,
)
_OF_MACHINE = re.compile(r"memory|alloc|(cuda|hip|xpu|npu|driver) error|ccl|gloo|timed? ?out|signal", re.IGNORECASE)
_HELPERS = {"rdzv", "torch", "numpy", *sys.stdlib_module_names}
# These pass on the errors of compiled readers, other processes and storage.
_RELAYS = (
    "rdzv.rescue.worker.data.",
    "rdzv.rescue.storage.",
    "rdzv.rescue.worker.files.",
    "rdzv.state.exchange",
    "torch.utils.data.",
    "torch.distributed.distributed_c10d",
)


def is_own(error: Exception) -> bool:
    """Return whether a bug of this package has raised an exception that the caller has just caught."""
    if not isinstance(error, _OF_BUGS) or _OF_MACHINE.search(str(error)) or is_secondary(error):
        return False
    if str(error).startswith("rdzv:"):  # raised on purpose
        return False
    modules = [frames.module_of(frame, "") for frame in frames.of_error(error)]
    if not _HELPERS.issuperset(module.partition(".")[0] for module in modules):
        return False
    for module in reversed(modules):
        if module.startswith(_RELAYS):
            return False
        if module.startswith("rdzv.") and not module.startswith("rdzv.compat."):
            return True
    return False
