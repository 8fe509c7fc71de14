"""Name what a loop keeps outside of its state, or computes differently in the replayed step."""

from __future__ import annotations

import gc
import logging
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Any

import torch

from rdzv.rescue import launcher
from rdzv.state import values
from rendezvousd.common.text import listed

log = logging.getLogger("rdzv.rescue")

CURE = "keep the counter in the state: rdzv.State(..., step=0)"


class OwnGenerators:
    """The generators of random numbers in the script's variables."""

    def __init__(self) -> None:
        self._found: dict[int, tuple[str, Any, bytes]] = {}
        self._known = {id(torch.default_generator)}

    def add(self, variables: Mapping[str, Any]) -> None:
        for name, it in variables.items():
            if id(it) not in self._found and values.generator_functions(it) is not None:
                self._found[id(it)] = name, it, _digest(it)

    def leave_out(self, restored: Iterable[object]) -> None:
        self._known |= set(map(id, restored))

    def name_used(self) -> None:
        used = {key: it[0] for key, it in self._found.items() if key not in self._known and _digest(it[1]) != it[2]}
        self._known |= used.keys()
        for name in used.values():
            launcher.log_on_rank_0(
                f"the loop draws from `{name}`, which would begin again after a failure. Add it: "
                f"rdzv.State(..., {name}={name})"
            )


def _digest(generator: object) -> bytes:
    return values.encode(values.read_content(generator))


def name_counter_around(batches: object) -> None:
    """Print a line if the script counts this iterator of `rdzv.batches()` by wrapping it."""
    found = gc.get_referrers(batches)
    kinds = set(map(type, found))
    if tuples := [it for it in found if type(it) is tuple]:  # of the iterators of a zip
        kinds |= set(map(type, gc.get_referrers(*tuples)))
    for kind in kinds & {islice, zip, enumerate}:
        launcher.log_on_rank_0(
            f"{kind.__name__}() around rdzv.batches() begins again after a failure, while the batches go on. Put it "
            f"inside: rdzv.batches(state, {kind.__name__}(...))"
        )


def name_other_rate(before: Sequence[float], now: Sequence[float], when: str) -> bool:
    """Return whether the learning rates differ."""
    if pairs := [(old, new) for old, new in zip(before, now, strict=False) if old != new]:
        launcher.log_on_rank_0(
            f"the learning rate {when} the repeated step is {pairs[0][1]:.6g}, and it was {pairs[0][0]:.6g}. "
            f"If the script computes it from a plain counter, {CURE}"
        )
    return bool(pairs)


def name_early_copy(step: int) -> None:
    launcher.log_on_rank_0(
        f"the script saves or copies its model before it repeats step {step}, and gets the weights after that step. A "
        "checkpoint that it writes now is ahead of its counter. Save after the optimizer's step, or after the epoch"
    )


def name_late_values(before: Mapping[str, Any], now: Mapping[str, Any]) -> None:
    """The failure came before the end of the step, so no rescue has what it has computed after its update."""
    if names := [f"state.{name}" for name, it in now.items() if values.encode(it) != values.encode(before.get(name))]:
        log.warning(
            "rdzv: the failure came before the end of the repeated step, so that step has computed %s again. If that "
            "depends on its loss or outputs, it differs: change it before the optimizer's step",
            listed(names),
        )


def name_other_counters(names: Sequence[str]) -> None:
    if names:
        launcher.log_on_rank_0(
            f"the repeated step has advanced {listed([f'state.{it}' for it in names])} differently, so the original "
            f"result is restored. If a plain counter decides that, later steps differ: {CURE}"
        )


def name_half_step() -> None:
    launcher.log_on_rank_0(
        "the rescue was taken between two updates of one batch. If the later ones use a result of the updated weights "
        "from before their update, this one step differs"
    )


def name_other_size(sizes: tuple[int, int], before: tuple[int, int | None], now: tuple[int, int | None]) -> None:
    """`before` and `now`: the index of the replayed batch, and the length of its pass."""
    old, new = (f"batch {at}" + (f" of {length}" if length and at < length else "") for at, length in (before, now))
    launcher.log_on_rank_0(
        f"the world size was {sizes[0]} and is {sizes[1]}, so the loop resumes at {new} for {old}. This epoch may "
        "repeat or leave out some samples. The global batch and the schedule change too, unless the script adapts them"
    )
