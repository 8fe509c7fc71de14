"""The driver for a framework that owns the training loop, such as Transformers or Lightning.

interface.py   what an adapter calls, and in which order
extensions.py  four optional parts, for a framework with hooks, changing loaders or its own files
run.py         reads the state at each update, and resumes by replaying the saved step
step.py        the state of one step: replayed, saved, recorded or only counted
loaders.py     lets the loaders go on where they were
stream_time.py measures for how long a resume would read their streams again
files.py       keeps what follows the last step, such as the best model
checkpoints.py records its regular checkpoints and its best one
exporting.py   publishes the checkpoint of `--rescue-export`
observed.py    reads and restores the state from which a loader was made

Of this folder, adapters import only the names below. It may import all of rdzv.rescue except the other drivers, and no
framework.

This is a whole adapter. It has the loop itself, while a real one makes the same calls from the framework's hooks:

    import rdzv
    from rdzv.rescue.worker import launcher_link
    from rdzv.rescue.worker.adapter import Description, Objects
    from rdzv.rescue.worker.drivers.trainer import follow, outermost

    def fit(stock, trainer):
        with outermost() as is_outermost:  # a callback may start another training
            return SmallAdapter(trainer).fit() if is_outermost and launcher_link.is_open() else stock(trainer)

    class SmallAdapter:
        def __init__(self, trainer):
            self.trainer, self.before = trainer, {}

        def identity(self):
            it = self.trainer
            return Description(model=it.model, output=it.output, settings={"lr": repr(it.lr)})

        def objects(self):
            it = self.trainer
            callbacks = [(type(one).__name__, one) for one in it.callbacks]
            models = {"model": it.model}
            return Objects(models=models, optimizers=[it.optimizer], stateful=[it.scheduler], others=callbacks)

        def position(self):
            return self.before

        def seek(self, position):
            pass  # `fit` has moved the loop already

        def fit(self):
            trainer, rescue = self.trainer, follow(self)
            checkpoint = rescue.resume(trainer.resume_from, asks_newest=False, advice="resume_from would use it")
            if rescue.resumed is not None:
                trainer.step = rescue.resumed.position["step"]
            elif checkpoint is not None:
                trainer.load(checkpoint)
            rescue.begin()
            try:
                while trainer.step < trainer.steps:
                    self.before, step = {"step": trainer.step}, trainer.step + 1
                    rescue.begin_step(step, f"batch {step}")
                    trainer.backward(rescue.note_batch(trainer.batch(step)))
                    rescue.begin_update()
                    trainer.update()  # the optimizer, the scheduler, and trainer.step
                    rescue.end_update(step)
                    trainer.run_callbacks()  # one may keep an average of the weights
                    rescue.after_hooks()
                    rescue.end_step()
                    rdzv.progress(step=step)
                    rescue.between_steps(step)
                    if path := trainer.due_checkpoint():
                        with rescue.saving(path, step, can_resume=True):
                            trainer.save(path)
            except BaseException as error:
                rescue.close(error)
                raise
            rescue.finish()

All that the `Objects` reach is saved, and so are the default generators of random numbers. The adapter saves only the
position of the loop. If the order of the data comes from a generator, save that generator's state from the beginning of
the epoch in the position. The step that is made again must get its batch. Skipping to it may draw random numbers,
because the rescue sets the default generators at its update.

Put each option that shapes the training into `settings`. Otherwise a later job with another value resumes from this
rescue, which overwrites the new value with the old one. Give `Objects` the field `is_portable=False` if the position
holds only for one number of ranks, as the index of a batch does.
"""

from collections.abc import Callable
from typing import Any

from rdzv.rescue.worker.adapter import Adapter
from rdzv.rescue.worker.drivers.trainer.extensions import FrameworkRescue, Observed
from rdzv.rescue.worker.drivers.trainer.interface import AgreedStop, TrainerRescue
from rdzv.rescue.worker.drivers.trainer.loaders import start_workers
from rdzv.rescue.worker.drivers.trainer.run import TrainerRun
from rdzv.rescue.worker.run import outermost

__all__ = [
    "AgreedStop",
    "FrameworkRescue",
    "Observed",
    "TrainerRescue",
    "follow",
    "follow_framework",
    "outermost",
    "start_workers",
]


def follow(adapter: Adapter) -> TrainerRescue:
    """Return the rescue of one training."""
    return TrainerRun(adapter)


def follow_framework(adapter: Adapter, restore_shared: Callable[[Any], object] = id) -> FrameworkRescue:
    """The same with the optional parts. `restore_shared` gets `resumed.shared` when all else is restored."""
    return TrainerRun(adapter, restore_shared)
