"""All names of torchtitan that this folder replaces, and the private ones that it reads.

`manager` is its CheckpointManager, `trainer` the Trainer that has it, and `config` the configuration of that.
"""

from __future__ import annotations

from rdzv.integrations.private_names import PrivateNames

NAMES = PrivateNames(
    tested=("0.2", "0.3"),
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
        "config.checkpoint.folder",
        "config.training.enable_cpu_offload",
        "trainer.model_parts",
        "trainer.ntokens_seen",
        "trainer.parallel_dims",
    ),
)
