"""All names of Transformers that this folder replaces, and the private ones that it reads.

`trainer` is a new Trainer. `training` is one during `train()`: only a test looks there.
`module` is transformers.trainer.
"""

from __future__ import annotations

from dataclasses import replace

from rdzv.integrations.private_names import PrivateNames

# Sums for the log. Older versions lack some.
SUMS = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step", "current_flos")
# Local variables of the loop before 5.2: its first epoch, the skipped batches and the steps of that, and the loss.
OF_OLD_LOOP = ("epochs_trained", "steps_trained_in_current_epoch", "num_update_steps_per_epoch", "tr_loss")
OLD_STEP, OLD_SKIPPED = "step", "steps_skipped"

NAMES = PrivateNames(
    tested=("4.52", "5.27"),
    replaced=(
        "trainer.train",  # in its class
        # for the global batch
        "trainer.get_train_dataloader",
        "trainer.set_initial_training_values",
        "trainer.callback_handler.on_train_begin",
        "module.skip_first_batches",
        # for a requested save
        "trainer._get_output_dir",
        "trainer._maybe_log_save_evaluate",
        # for a rescue
        "trainer._finalize_training",
        "trainer._init_training_state",
        "trainer._load_callback_state",
        "trainer._load_from_checkpoint",
        "trainer._load_optimizer_and_scheduler",
        "trainer._save_checkpoint",
        "trainer.args.eval_on_start",
        "trainer.callback_handler.on_optimizer_step",
        "trainer.callback_handler.on_train_end",
        "trainer.get_batch_samples",
        "module.deepspeed_load_checkpoint",
        # for an export
        "trainer.args.output_dir",
        "trainer.args.push_to_hub",
        "trainer.args.save_only_model",
        "trainer.args.save_total_limit",
    ),
    read=(
        "trainer._get_train_sampler",
        "trainer._load_best_model",
        "trainer._train_batch_size",
        "trainer.accelerator.scaler",
        "training.args._n_gpu",
        "training.optimizer._is_overflow",
        *(f"training.{it}" for it in SUMS),
    ),
)

_SINCE_5_2 = ("trainer._finalize_training", "trainer._init_training_state")
OLD_NAMES = replace(
    NAMES,
    replaced=(*(it for it in NAMES.replaced if it not in _SINCE_5_2), "trainer._load_best_model", "trainer.store_flos"),
)
SAVES = ("_save", "save_model")  # the methods with which a subclass may write other weights
# Those of the names above that an unchanged trainer needs to keep its training.
OF_DEFAULT = (
    "trainer._get_train_sampler",
    "trainer._save_checkpoint",
    "trainer._train_batch_size",
    "trainer.callback_handler.on_train_begin",
    "trainer.get_train_dataloader",
    "trainer.set_initial_training_values",
)
# The same to save on request.
OF_SAVING = (
    "trainer._get_output_dir",
    "trainer._maybe_log_save_evaluate",
    "trainer._save_checkpoint",
    "trainer.callback_handler.on_train_begin",
)
OLD_LISTER = "_sorted_checkpoints"  # the trainer's method that lists its checkpoints, before a function did
SPLIT = "_distributed"  # of a stream of `datasets`, after `split_dataset_by_node`
