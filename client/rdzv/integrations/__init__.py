"""The callbacks and hooks for trainers. Each needs its framework, and works without `--rescue`.

lightning/          the callback for `Trainer(callbacks=[...])` of Lightning
transformers/       the callback for `Trainer(callbacks=[...])` of Hugging Face Transformers

In both, batch.py keeps the global batch, default.py has the parts for a trainer without the callback, saving.py saves
on request, and private.py lists the names of the framework that we replace or read.

hooks.py            follows unchanged trainers
keeper.py           keeps the training of such a trainer, or else the size of its job
training.py         decides whether it continues its checkpoint at another size
accelerate_loop.py  keeps the size of a script's own loop on Accelerate
requested.py        lets all ranks of such a trainer save at one step, and publishes that checkpoint
private_names.py    checks such names, and replaces only those that are listed
phases.py           a phase between two callbacks
global_batch.py     the numbers that keep the global batch at another world size
world_size.py       asks the daemon for sizes that have such numbers
"""
