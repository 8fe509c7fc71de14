"""The hooks that `--rescue` and `--rehearse` add to a worker. rdzv.bare.hooks explains their form."""

from rdzv.bare.wire import RESCUE_SOCKET

_SIGNALS_OF_LIGHTNING = "trainer.connectors.signal_connector:_SignalConnector.register_signal_handlers"
RESCUE_HOOKS = (
    f"socket={RESCUE_SOCKET}",
    "start=rdzv.rescue.worker.process.set_up:watch",
    "before=rdzv.rescue.worker.first_update:note_first_update",
    "step=rdzv.rescue.worker.launcher_link:note_optimizer_step",
    "end=rdzv.rescue.worker.launcher_link:script_ends",
    "torch.utils.data._utils.signal_handling:_set_worker_signal_handlers=rdzv.page.evidence:prepare_loader",
    "torch.utils.data.dataset:randperm=rdzv.rescue.worker.identity.splits:permute",
    "torch.multiprocessing.spawn:start_processes=rdzv.rescue.worker.launcher_link:start_processes",
    "torch.distributed.algorithms.join:Join.__enter__=rdzv.rescue.worker.launcher_link:enter_join",
    "torch.distributed.distributed_c10d:_new_process_group_helper=rdzv.rescue.worker.guards.nccl_watchdog:make_group",
    "torch.distributed:init_process_group=rdzv.rescue.frameworks.points:init_process_group",
    "torch.distributed.device_mesh:init_process_group=rdzv.rescue.frameworks.points:init_process_group",
    "transformers.trainer:Trainer.train=rdzv.rescue.frameworks.transformers.rescue:train",
    "torchtitan.components.checkpoint:CheckpointManager.load=rdzv.rescue.frameworks.torchtitan.rescue:load",
    "torchtitan.components.checkpointer.base:BaseCheckpointManager.load=rdzv.rescue.frameworks.torchtitan.rescue:load",
    "torchtitan.training_engine:TrainingEngine.load_checkpoint=rdzv.rescue.frameworks.torchtitan.engine:load_checkpoint",
    "lightning.pytorch.trainer.trainer:Trainer.fit=rdzv.rescue.frameworks.lightning.rescue:fit",
    "pytorch_lightning.trainer.trainer:Trainer.fit=rdzv.rescue.frameworks.lightning.rescue:fit",
    f"lightning.pytorch.{_SIGNALS_OF_LIGHTNING}=rdzv.page.sigterm:defer_handler",
    f"pytorch_lightning.{_SIGNALS_OF_LIGHTNING}=rdzv.page.sigterm:defer_handler",
)
REHEARSAL_HOOKS = (
    "start=rdzv.rescue.worker.rehearsal.writes:watch",
    "torch.optim.optimizer:Optimizer.__init__=rdzv.rescue.worker.rehearsal.recorder:begin_recording",
    "torch.utils.data.dataloader:DataLoader.__init__=rdzv.rescue.worker.rehearsal.recorder:begin_recording",
)
