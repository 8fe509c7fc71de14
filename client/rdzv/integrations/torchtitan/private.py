"""All names of torchtitan that this folder replaces, and the private ones that it reads.

`manager` is its CheckpointManager, and `trainer` the Trainer that has it.
"""

from __future__ import annotations

from rdzv.integrations.private_names import PrivateNames

TESTED = "0.2."  # each minor release moves its classes

NAMES = PrivateNames(
    major=0,
    replaced=(
        "manager.load",  # in its class
        "manager.close",
        "manager.save",
        "trainer.lr_schedulers.step",
        "trainer.optimizers.step",
        "trainer.should_continue_training",
        "trainer.train_step",
    ),
    read=(
        "manager._create_checkpoint_id",
        "manager._find_load_step",
        "manager._should_save",
        "trainer.job_config",
        "trainer.model_parts",
        "trainer.ntokens_seen",
        "trainer.optimizers._optimizer_step_pre_hooks",
        "trainer.parallel_dims",
    ),
)
