"""The part of a callback that keeps the batch and the position of a `fit()`, and has them in its checkpoints."""

from __future__ import annotations

from typing import Any

from rdzv.integrations.lightning.batch import FitBatch
from rdzv.integrations.lightning.loop import FitSteps


class FitParts:
    """A base for the public callback and for that of an unchanged trainer. It reports nothing."""

    def __init__(self) -> None:
        self._parts: tuple[FitBatch, FitSteps] | None = None  # during `fit()`
        self._state: dict[str, Any] = {}  # for a checkpoint that the script saves after `fit()`

    def _make_parts(self, trainer: Any) -> tuple[FitBatch, FitSteps]:
        raise NotImplementedError

    def setup(self, trainer: Any, pl_module: Any = None, stage: str = "fit") -> None:
        if stage == "fit" and self._parts is None:
            self._parts = self._make_parts(trainer)

    def teardown(self, *_: Any, **__: Any) -> None:
        self.state_dict()
        for part in self._parts or ():
            part.close()
        self._parts = None

    def on_exception(self, *_: Any, **__: Any) -> None:
        self.teardown()  # Lightning does not call it then

    def state_dict(self) -> dict[str, Any]:
        if self._parts is not None:
            self._state = self._parts[0].state() | self._parts[1].state()
        return self._state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._state = state_dict
        for part in self._parts or ():
            part.load(state_dict)

    def on_fit_start(self, trainer: Any, *_: Any) -> None:
        if self._parts is None:  # a subclass has its own `setup`
            FitParts.setup(self, trainer)
            self.load_state_dict(self._state if trainer.ckpt_path else {})
        assert self._parts is not None
        self._parts[0].begin_fit()

    def on_train_start(self, trainer: Any, *_: Any) -> None:
        if self._parts is not None:
            batch, steps = self._parts
            steps.begin_training(is_rewound=batch.begin_training())
