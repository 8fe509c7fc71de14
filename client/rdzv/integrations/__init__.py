"""One folder for each training framework. Only the names in the first two are public, and each needs its framework:

lightning/        the callback for `Trainer(callbacks=[...])` of Lightning
transformers/     the callback for `Trainer(callbacks=[...])` of Hugging Face Transformers
accelerate/       hand-written loops with an Accelerator
deepspeed/        the shards of its engine
torchtitan/       its Trainer

In the first three, private.py lists the names of the framework that it replaces, batch.py keeps the global batch, and
rescue.py has its rdzv.rescue.adapter.Adapter.

private_names.py  checks such names, and replaces only those that are listed
peers.py          refuses nodes of a release whose callbacks send other messages
phases.py         a phase between two callbacks
global_batch.py   the numbers that keep the global batch at another world size
world_size.py     asks the daemon for sizes that have such numbers
"""
