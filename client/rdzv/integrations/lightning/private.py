"""All names of Lightning that this folder replaces, and the private ones that it reads.

`trainer` is a new Trainer, and `call` and `fetchers` are modules. Only a test looks at the other roots: a
ModelCheckpoint, a WeightAveraging, a logged value, the closure of a step, and the loops of a fit and of an epoch.
"""

from __future__ import annotations

from rdzv.integrations.private_names import PrivateNames

# The state_dict() of a ModelCheckpoint lacks these.
OF_SAVER = ("_last_checkpoint_saved", "_last_global_step_saved", "_defer_save_until_validation")

NAMES = PrivateNames(
    tested=("2.5", "2.6"),
    replaced=(
        "trainer.fit",  # in its class
        # for the global batch, and for a drain
        "trainer.fit_loop._data_source.dataloader",
        "trainer.fit_loop.epoch_loop.on_advance_end",
        "trainer.fit_loop.epoch_loop.on_run_start",
        "trainer.fit_loop.on_advance_end",
        # for an unchanged trainer, in their class
        "trainer._checkpoint_connector.dump_checkpoint",
        "trainer._checkpoint_connector.restore_callbacks",
        "trainer.fit_loop.on_run_start",
        # for a requested save
        "trainer._signal_connector.register_signal_handlers",
        # for a rescue
        "trainer._checkpoint_connector._restore_modules_and_callbacks",
        "trainer._signal_connector._sigterm_notifier_fn",
        "trainer.fit_loop.epoch_loop._results.update_metrics",
        "trainer.fit_loop.epoch_loop.advance",
        "trainer.fit_loop.epoch_loop.val_loop.run",
        "trainer.fit_loop.epoch_loop.val_loop.setup_data",
        "trainer.fit_loop.on_advance_start",
        "trainer.fit_loop.on_load_checkpoint",
        "trainer.fit_loop.on_run_end",
        "trainer.fit_loop.setup_data",
        "trainer.save_checkpoint",
        "trainer.strategy.optimizer_step",
        "average._swap_models",
        "saver.file_exists",
    ),
    read=(
        "trainer._checkpoint_connector._loaded_checkpoint",
        "trainer._data_connector._prepare_dataloader",
        "trainer._logger_connector._callback_metrics",
        "trainer.fit_loop._combined_loader",
        "trainer.fit_loop._combined_loader_states_to_load",
        "trainer.fit_loop._data_fetcher",
        "trainer.fit_loop._data_source.instance",
        "trainer.fit_loop._last_train_dl_reload_epoch",
        "trainer.fit_loop._load_combined_loader_states",
        "trainer.fit_loop._should_accumulate",
        "trainer.fit_loop._should_reload_train_dl",
        "trainer.fit_loop.epoch_loop.val_loop._combined_loader",
        "trainer.fit_loop.epoch_loop.val_loop._data_source.dataloader",
        "trainer.fit_loop.epoch_loop.val_loop._last_val_dl_reload_epoch",
        "trainer.fit_loop.epoch_loop.val_loop._should_reload_val_dl",
        "trainer.fit_loop.restarted_mid_epoch",
        "call._call_callback_hooks",
        "call._call_lightning_module_hook",
        *(f"saver.{name}" for name in OF_SAVER),
        *(f"logged.{name}" for name in ("_forward_cache", "_computed", "_defaults", "has_reset")),
        "saver._enable_version_counter",
        "saver._every_n_train_steps",
        "saver._monitor_candidates",
        "saver._save_checkpoint",
        "saver._train_time_interval",
        "epoch._should_check_val_fx",
        "fetchers._PrefetchDataFetcher",
        "closure._result",
        "fit._restarting",
        "epoch._batches_that_stepped",
        "epoch._is_training_done",
    ),
)
# Those of the names above that an unchanged trainer needs to keep its training.
OF_DEFAULT = (
    "trainer._checkpoint_connector._loaded_checkpoint",
    "trainer._checkpoint_connector.dump_checkpoint",
    "trainer._checkpoint_connector.restore_callbacks",
    "trainer._data_connector._prepare_dataloader",
    "trainer._logger_connector._callback_metrics",
    "trainer.fit_loop._data_fetcher",
    "trainer.fit_loop._data_source.dataloader",
    "trainer.fit_loop.epoch_loop.on_advance_end",
    "trainer.fit_loop.epoch_loop.on_run_start",
    "trainer.fit_loop.on_advance_end",
    "trainer.fit_loop.restarted_mid_epoch",
)
# The same to save on request.
OF_SAVING = (
    "trainer._signal_connector.register_signal_handlers",
    "trainer.fit_loop.epoch_loop._should_check_val_fx",
    "trainer.fit_loop.epoch_loop.advance",
    "trainer.fit_loop.on_advance_start",
)
# The attributes with which a strategy saves a folder of shards, and their values for that.
OF_SHARDED = {"_state_dict_type": "sharded", "_save_distributed_checkpoint": True}
START_METHOD = "_start_method"  # only of a launcher that trains in new processes
