"""Raise an alert if any optimizer of a script leaves weights that are not finite, also in a loop that we do not see."""

from __future__ import annotations

import os
import sys
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING

from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker import launcher_link
from rendezvousd.common.alert_kinds import WEIGHTS

if TYPE_CHECKING:
    from torch import Tensor
    from torch.optim import Optimizer

_unchecked: weakref.WeakSet[_LastWeights] = weakref.WeakSet()
os.register_at_fork(after_in_child=_unchecked.clear)
at_end: list[Callable[[], None]] = []  # `check_all` calls these first


class _LastWeights:
    """It lives as long as its optimizer, which a script may free long before its end."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.weights = [it for group in optimizer.param_groups for it in group["params"] if it.requires_grad]
        self._owner = os.getpid()

    def __call__(self, *_: object) -> None:
        """As a hook it is neither saved nor copied with its optimizer."""

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_finalizing() and self._owner == os.getpid():  # by then, the module has lost its globals
            with suppress(Exception):
                self.check()

    def check(self) -> None:
        from rdzv.state import finite

        weights, self.weights = self.weights, []
        if weights and not finite.is_capturing() and not finite.are_finite(weights, may_mask=True):
            launcher_link.alert(WEIGHTS, "a training has ended with weights that are not finite")


def follow(optimizer: Optimizer) -> None:
    """Check the weights of this optimizer when it is freed, or at `check_all`."""
    _unchecked.add(last := _LastWeights(optimizer))
    optimizer.register_state_dict_pre_hook(last)


def spoiled() -> list[Tensor]:
    """Return the weights with a NaN. A rescue point asks for them, because it comes after the first update."""
    from rdzv.state import finite

    return [it for last in _unchecked for it in last.weights if not finite.are_finite([it], may_mask=True)]


def check_all() -> None:
    """Call this when the script has succeeded."""
    for call in at_end:
        call()
    for last in list(_unchecked):
        with suppress(Exception):  # a script may have any kind of tensor
            last.check()


launcher_link.at_success.append(check_all)
