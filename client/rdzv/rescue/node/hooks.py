"""The hooks that `--rescue` and `--rehearse` add to a worker. rdzv.bare.hooks explains their form.

They keep their released names, which rdzv.compat.former_names translates.
"""

from rdzv.bare.wire import RESCUE_SOCKET

_SIGNALS_OF_LIGHTNING = "trainer.connectors.signal_connector:_SignalConnector.register_signal_handlers"
RESCUE_HOOKS = (
    f"socket={RESCUE_SOCKET}",
    "start=rdzv.rescue.process.set_up:watch",
    "torch.serialization:_open_zipfile_writer_file.__init__=rdzv.rescue.process.file_events:save",
    "safetensors.torch:save_file=rdzv.rescue.process.file_events:save",
    "before=rdzv.rescue.first_update:note_first_update",
    "step=rdzv.rescue.launcher_link:note_optimizer_step",
    "end=rdzv.rescue.launcher_link:script_ends",
    "torch.utils.data._utils.signal_handling:_set_worker_signal_handlers=rdzv.page.evidence:prepare_loader",
    "torch.utils.data.dataset:randperm=rdzv.rescue.worker.identity.splits:permute",
    "torch.multiprocessing.spawn:start_processes=rdzv.rescue.launcher_link:start_processes",
    "torch.distributed.algorithms.join:Join.__enter__=rdzv.rescue.launcher_link:enter_join",
    "torch.distributed.distributed_c10d:_new_process_group_helper=rdzv.rescue.guards.nccl_watchdog:make_group",
    "torch.distributed:init_process_group=rdzv.rescuing:init_process_group",
    "torch.distributed.device_mesh:init_process_group=rdzv.rescuing:init_process_group",
    "transformers.trainer:Trainer.train=rdzv.integrations.transformers.rescue:train",
    "torchtitan.components.checkpoint:CheckpointManager.load=rdzv.integrations.torchtitan.rescue:load",
    "torchtitan.components.checkpointer.base:BaseCheckpointManager.load=rdzv.integrations.torchtitan.rescue:load",
    "torchtitan.training_engine:TrainingEngine.load_checkpoint=rdzv.integrations.torchtitan.engine:load_checkpoint",
    "lightning.pytorch.trainer.trainer:Trainer.fit=rdzv.integrations.lightning.rescue:fit",
    "pytorch_lightning.trainer.trainer:Trainer.fit=rdzv.integrations.lightning.rescue:fit",
    f"lightning.pytorch.{_SIGNALS_OF_LIGHTNING}=rdzv.page.sigterm:defer_handler",
    f"pytorch_lightning.{_SIGNALS_OF_LIGHTNING}=rdzv.page.sigterm:defer_handler",
)
REHEARSAL_HOOKS = (
    "start=rdzv.rescue.rehearsal.writes:watch",
    "torch.serialization:_open_zipfile_writer_file.__init__=rdzv.rescue.rehearsal.writes:save",
    "safetensors.torch:save_file=rdzv.rescue.rehearsal.writes:save",
    "torch.optim.optimizer:Optimizer.__init__=rdzv.rescue.rehearsal.recorder:begin_recording",
    "torch.utils.data.dataloader:DataLoader.__init__=rdzv.rescue.rehearsal.recorder:begin_recording",
)
