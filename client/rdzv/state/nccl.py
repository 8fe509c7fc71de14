"""Whether the results of all collectives are complete, and how a worker outlives a failed one.

NCCL's calls return before the GPU has done them. An aborted collective ends without an error, and leaves anything in
its output. torch's watchdog ends the process when it detects a failure, so a worker that must survive its peers turns
that off, and reports the failure to its launcher.
"""

from __future__ import annotations

import functools
import logging
import os
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
import torch.distributed as dist

from rdzv.api.publishing import wait_for_gpu
from rdzv.compat import torch_private
from rdzv.state import clock
from rdzv.state.errors import Refused

log = logging.getLogger("rdzv")

HANDLING = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
ABORTED = "NCCL communicator was aborted, so the results of this step are incomplete"


def keep_alive(defaults: Mapping[str, str]) -> Callable[[], None]:
    """Let torch only detect the failures of the groups that are made from now on, and set other variables that the user
    has not. Return a function that puts the environment back, so that children of the worker keep their watchdog."""
    before = {name: os.environ.get(name) for name in (HANDLING, *defaults)}
    if before[HANDLING] not in (None, "0", "1"):  # with 1, the default, the launcher still ends the worker
        _name_override(before[HANDLING])
    os.environ.update({name: it for name, it in defaults.items() if before[name] is None} | {HANDLING: "0"})

    def put_back() -> None:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value

    return put_back


@functools.cache
def _name_override(value: str) -> None:
    if os.environ.get("RANK", "0") == "0" and torch.cuda.is_available():
        log.warning(
            "rdzv: %s=%s is not used, so that workers outlive a failed collective; rdzvrun stops them", HANDLING, value
        )


def failure(groups: Iterable[Any]) -> str:
    """Return what torch has detected in these groups, in words that rdzv.api.secondary recognises. Empty: nothing."""
    return next(filter(None, map(torch_private.nccl_error, groups)), "")


def begin_abort(group: Any) -> threading.Thread:
    """Abort the communicators of a group in a new thread. The end of an abort waits for the GPU, and so for the
    collectives of other groups: all groups must be aborted at the same time."""
    thread = threading.Thread(target=torch_private.abort_nccl, args=(group,), name="rdzv-abort", daemon=True)
    thread.start()
    return thread


def confirm_collectives(check: Callable[[], None]) -> None:
    """Wait until the GPU has done all collectives so far. If some may have been aborted, `check` raises an
    exception."""
    with clock.waiting():
        has_gpu = wait_for_gpu()
    if has_gpu:
        check()


class Collectives:
    """Confirms the collectives of a worker in which any part of the program may abort them."""

    def __init__(self) -> None:
        self._confirmed, self._size = 0, 1

    def wait(self) -> None:
        """Wait for the GPU in any case, and `confirm`."""
        self._confirmed = -1
        self.confirm()

    def confirm(self) -> None:
        """Return when all collectives so far are complete. It waits for the GPU only if there are new ones.

        Raises DistBackendError after an abort, or Refused if the abort may have removed the group.
        """
        if not torch.cuda.is_initialized():
            return
        if (begun := sum(map(torch_private.nccl_collectives, torch_private.all_groups()))) != self._confirmed:
            confirm_collectives(check_groups)
        if (size := dist.get_world_size() if dist.is_initialized() else 1) < self._size:
            raise Refused("its process group has ended")
        self._confirmed, self._size = begun, size


def any_failure() -> str:
    """Return the `failure` of all groups. A timeout has NCCL's own words, by which the launcher finds its cause."""
    text = failure(torch_private.all_groups())
    return "NCCL operation timed out" if "timeout" in text else text


def check_groups() -> None:
    """Raise DistBackendError if a collective has failed or was aborted."""
    if (text := any_failure()) or any(map(torch_private.is_aborted, torch_private.all_groups())):
        raise dist.DistBackendError(text or ABORTED)
