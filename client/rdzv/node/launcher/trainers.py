"""Give the workers of a round the hooks for unchanged trainers, which are in rdzv.integrations.hooks.

rendezvousd.core.scaling.same_training decides for the whole round, because its ranks must act alike.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from rdzv.node.launcher.worker_env import SAVE_HOOKS, worker_hooks
from rdzv.page.layout import Word

if TYPE_CHECKING:
    from rdzv.node.agent.model import Assignment
    from rdzv.node.cli.options import Options
    from rdzv.node.launcher.watch.pages import Pages

_FUNCTIONS = {
    "transformers.trainer:Trainer.train": "train",
    "lightning.pytorch.trainer.trainer:Trainer.fit": "fit",
    "pytorch_lightning.trainer.trainer:Trainer.fit": "fit",
    "accelerate.accelerator:Accelerator.prepare": "prepare",
    "accelerate.checkpointing:save_accelerator_state": "save_state",
    "accelerate.checkpointing:load_accelerator_state": "load_state",
    "torchtitan.components.checkpoint:CheckpointManager.load": "load_titan",
    "torchtitan.components.checkpointer.base:BaseCheckpointManager.load": "load_titan",
    "torchtitan.training_engine:TrainingEngine.load_checkpoint": "load_titan",
}
# The name of a hook decides about its collectives, because a worker may have no page.
FIXED_HOOKS = tuple(f"{place}=rdzv.integrations.hooks:{name}" for place, name in _FUNCTIONS.items())
ELASTIC_HOOKS = tuple(f"{hook}_elastic" for hook in FIXED_HOOKS)


def obstacle(options: Options, environ: Mapping[str, str]) -> str:
    """Return why this node cannot give its workers those hooks, for people. Empty: it can."""
    if not options.rdzv_conf.same_training:
        return "this node has same_training=0"
    if options.rescue:
        return "this node has --rescue"
    if options.no_python:
        return "this node has --no-python"
    if not (options.counts_steps or options.reports_steps or options.step_pattern):
        return "this node has --progress=off"
    return "" if SAVE_HOOKS[0] in worker_hooks(options, environ) else "this node cannot add hooks to its workers"


class Trainers:
    """The hooks of one node, round after round."""

    def __init__(self, options: Options, environ: Mapping[str, str], warn: Callable[[str], None]) -> None:
        self._options, self._environ, self._warn = options, environ, warn
        self._world_size = 0  # of this node's last round
        # A rescue keeps the batch itself, and a worker that survives its round has its own loop.
        self._may_warn = not (options.rescue or options.service or options.recovery == "inprocess")

    def begin_round(self, seat: Assignment, pages: Pages) -> tuple[str, ...]:
        """Return the hooks for the workers of `seat`, and write what they must know to their new `pages`. Print a line
        at the first resize without them."""
        is_resized = self._world_size not in (0, seat.world_size)
        self._world_size = seat.world_size
        if seat.same_training and not seat.service:
            for page in pages.of_workers.values():
                page.words[Word.ELASTIC_NODES] = seat.elastic_nodes
                page.words[Word.HAS_QUOTIENT] = bool(self._options.dividend)
            return ELASTIC_HOOKS if seat.elastic_nodes else FIXED_HOOKS
        if is_resized and self._may_warn:
            self._may_warn = False
            why = obstacle(self._options, self._environ) or "another node or the daemon lacks same_training"
            self._warn(f"a trainer's global batch now changes with the size, as under torchrun, because {why}")
        return ()
