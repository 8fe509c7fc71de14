"""A cell in the Trainer of Transformers."""

import transformers

from tests.bench.structures.worker import marks
from tests.bench.structures.worker.data import collate
from tests.bench.structures.worker.logs import fill_history


class Epochs(transformers.TrainerCallback):
    def __init__(self, cell):
        self.cell = cell

    def on_epoch_begin(self, *_, **__):
        marks.mark("epoch")

    def on_step_end(self, args, state, control, **_):
        if self.cell.log == "history" and state.global_step == 1:
            fill_history(self.cell, state.log_history)
        control.should_epoch_stop = state.global_step % self.cell.steps == 0


def train(cell, model, data, folder):
    make = transformers.Trainer  # imports its modules
    arguments = transformers.TrainingArguments(
        folder,
        num_train_epochs=cell.epochs,
        per_device_train_batch_size=cell.batch,
        dataloader_num_workers=cell.loaders,
        remove_unused_columns=False,
        logging_steps=1 if cell.log == "history" else 10,
        save_strategy="no",
        use_cpu=True,
        ddp_backend="gloo",
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
        report_to=[],
    )
    marks.begin(cell)
    make(model, arguments, data_collator=collate, train_dataset=data, callbacks=[Epochs(cell)]).train()
