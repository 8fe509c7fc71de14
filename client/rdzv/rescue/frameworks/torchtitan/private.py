"""All names of torchtitan that this folder replaces, and the private ones that it reads.

`manager` is its CheckpointManager, `trainer` the Trainer that has it, and `config` the configuration of that.
Since 0.4, the Trainer has an `engine`, and that has the manager. `exporter` is the manager under `--rescue-export`.
"""

from __future__ import annotations

from rdzv.integrations.private_names import PrivateNames

# Settings of its configuration, each with its name before 0.5 and since then.
OFFLOAD = ("training.enable_cpu_offload", "parallelism.fsdp_enable_cpu_offloading")
UPDATE_GRAPH = ("optim.enable_cuda_graph", "optim.enable_accelerator_graph")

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
        "exporter._flattened_model_states_sd",
        "manager._should_save",
        "config.checkpoint.folder",
        "config.training.steps",
        "trainer.model_parts",
        "trainer.ntokens_seen",
        "trainer.parallel_dims",
    ),
)

ENGINE_NAMES = PrivateNames(
    tested=("0.4", "0.4"),  # 0.5 has all these names, but has not run
    replaced=(
        "engine.load_checkpoint",  # in its class
        "engine.close",
        "engine.optim_step",
        "engine.optim.optimizers.step",
        "manager.save",
        "trainer.should_continue_training",
        "trainer.train_step",
    ),
    read=(
        "manager._create_checkpoint_id",
        "manager._find_load_step",
        "exporter._flattened_model_states_sd",
        "manager._should_save",
        "engine.config.checkpointer",
        "engine.config.optim.optimizer.optimizers",
        "engine.config.training.steps",
        "engine.model_parts",
        "engine.ntokens_seen",
        "engine.num_completed_steps",
        "engine.optim.ema",
        "engine.optim.lr_schedulers",
        "engine.parallelism_context",
        "trainer.dataloader.state_dict",
    ),
)
