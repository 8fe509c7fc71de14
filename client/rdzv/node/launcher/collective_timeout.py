"""The hooks and the variables with which workers apply `--collective-timeout`. See rdzv.compat.group_timeouts."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING

from rdzv.compat.group_timeouts import MONITOR, MONITOR_S, VARIABLE

if TYPE_CHECKING:
    from rdzv.node.cli.options import Options

TORCHS_MONITOR_S = 480
_C10D = "torch.distributed.distributed_c10d"
_WITH_TIMEOUT = (
    *(f"{_C10D}:{name}" for name in ("rendezvous", "_new_process_group_helper", "_set_pg_timeout")),
    # These call no private function with their timeout, so each module that has their names needs the hook.
    *(f"{module}:{name}" for module in (_C10D, "torch.distributed") for name in ("split_group", "set_timeout")),
    "torch.distributed.device_mesh:split_group",
)
HOOKS = (
    f"{_C10D}:_get_default_timeout=rdzv.compat.group_timeouts:default_timeout",
    *(f"{place}=rdzv.compat.group_timeouts:with_least_timeout" for place in _WITH_TIMEOUT),
)


def hooks(options: Options) -> tuple[str, ...]:
    """Return the hooks of the option. They belong after all others, which then get the raised timeouts."""
    return HOOKS if options.collective_timeout_s else ()


def variables(options: Options, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of the option.

    torch's monitor ends a worker whose watchdog is blocked, as it can be for the whole wait in a collective.
    """
    if not (least_s := options.collective_timeout_s):
        return {}
    found = {VARIABLE: repr(least_s)}
    given = environ.get(MONITOR, "")
    if (int(given) if given.isdecimal() else TORCHS_MONITOR_S) < least_s:
        found[MONITOR] = str(max(math.ceil(least_s), MONITOR_S))
    return found
