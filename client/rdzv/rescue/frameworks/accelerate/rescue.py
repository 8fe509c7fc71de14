"""The folder of `Accelerator.save_state`, as `rdzv.rescue_point()` writes it."""

from __future__ import annotations

import random
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from rdzv.rescue.frameworks.accelerate.private import NAMES
from rdzv.rescue.worker.drivers.script_checkpoint.formats import Format, Offer
from rdzv.rescue.worker.files.writer import Contents
from rdzv.state.exchange import Exchange, RankStates
from rendezvousd.common.text import listed

_OF_ACCELERATE = re.compile(
    r"(model|pytorch_model|optimizer|scheduler|sampler|dl_state_dict|custom_checkpoint|scaler|random_states)"
    r"(_\d+)?\.(bin|safetensors|pkl|pt)"
)


class OfAccelerator(Format):
    def __init__(self, state: Any, values: dict[str, Any]) -> None:
        version = sys.modules["accelerate"].__version__
        self._untested = NAMES.obstacle("Accelerate", version, {"accelerator": state})
        super().__init__(state, values)
        if self._untested:
            self.obstacle = self._untested
        elif state.distributed_type.value not in ("NO", "MULTI_CPU", "MULTI_GPU"):
            self.obstacle = f"Accelerate runs it with {state.distributed_type.value}, and not with DDP"
        elif state._save_model_state_pre_hook:
            self.obstacle = "a hook of save_state() writes its own files"

    def position(self) -> object:
        return None

    def in_the_way(self, target: Path) -> str:
        others = sorted(it.name for it in target.glob("*") if not _OF_ACCELERATE.fullmatch(it.name))
        return f"{target} has more than the files of save_state(): {listed(others)}" if others else ""

    def rank_state(self, with_buffers: bool) -> dict[str, Any]:
        import numpy  # Accelerate needs it

        states = {
            "random_state": random.getstate(),
            "numpy_random_seed": numpy.random.get_state(),
            "torch_manual_seed": torch.get_rng_state(),
        }
        on_gpu = {"torch_cuda_manual_seed": torch.cuda.get_rng_state_all()} if torch.cuda.is_available() else {}
        return super().rank_state(with_buffers) | {"random": states | on_gpu}

    def offers(self, table: RankStates, ranks: Exchange, *, is_early: bool) -> Iterator[Offer]:
        (probe, read), step = self._snapshot(table, is_early=is_early), {"step": self._state.step}

        def folder() -> Contents:
            saved = read()
            of_ranks = {f"random_states_{rank}.pkl": step | it["random"] for rank, it in enumerate(table)}
            return Contents(saved | of_ranks, self._finite(saved))

        yield probe, folder

    def _values_of(self, state: Any, values: dict[str, Any]) -> dict[str, Any]:
        """Return the objects by the names of their files."""
        if self._untested:
            return {}
        loaders = [it if getattr(it, "use_stateful_dataloader", False) else None for it in state._dataloaders]
        kinds = {
            "pytorch_model": state._models,
            "optimizer": state._optimizers,
            "scheduler": state._schedulers,
            "dl_state_dict": loaders,
        }
        files = {
            f"{kind}{f'_{at}' if at else ''}.bin": it for kind, all_ in kinds.items() for at, it in enumerate(all_)
        }
        files |= {f"custom_checkpoint_{at}.pkl": it for at, it in enumerate(state._custom_objects)}
        return {name: it for name, it in (files | {"scaler.pt": state.scaler}).items() if it is not None}
