"""The adapters of `--rescue`, with one folder for each training framework.

lightning/        its Trainer
transformers/     the Trainer of Hugging Face Transformers
accelerate/       hand-written loops with an Accelerator; shards.py has those with FSDP or DeepSpeed, and their files
deepspeed/        the shards of its engine
torchtitan/       its Trainer; engine.py has that of 0.4, and adapter.py what all versions share
points.py         chooses the format of a rescue point
dcp.py            `torch.distributed.checkpoint` in a rescue point

In each folder, rescue.py has the adapter. It also decides which options of the framework turn the rescue off.
private.py lists the names of the framework that it replaces or reads. The first two share that file with their
callbacks, in rdzv.integrations.

These may import rdzv.rescue.worker and all below that. They see the rescue of a trainer only through its protocols.

To hook a new adapter into its trainer:

1. Add the method with which a training begins to `RESCUE_HOOKS` in `rescue/node/hooks.py`, as
   "package.module:Trainer.fit=rdzv.rescue.frameworks.NAME.rescue:fit". Your function gets the original as its first
   argument.
2. Add the package to `_WITH_ADAPTER` in `rescue/worker/launcher_link.py`, so that round 1 reports a version that has
   moved the method.
3. In your private.py, list the names that you replace or read, and the first and last tested version:
   `NAMES = PrivateNames(tested=("1.0", "1.2"), replaced=("trainer.update",), read=("trainer._loop",))`.
4. If `NAMES.obstacle()` returns a text, give it to `launcher_link.name_obstacle()`, and run the original. Otherwise
   replace methods with `NAMES.wrap()`. For a layout that has no test, call `launcher_link.name_untested()`, and go on.
"""
