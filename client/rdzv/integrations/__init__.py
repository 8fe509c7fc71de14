"""Callbacks for training frameworks. Each module needs its framework. Only these two modules are public:

lightning.py           for `Trainer(callbacks=[...])` of Lightning
transformers.py        for `Trainer(callbacks=[...])` of Hugging Face Transformers

phases.py              a phase between two callbacks
global_batch.py        the numbers that keep the global batch at another world size
world_size.py          asks the daemon for sizes that have such numbers
transformers_batch.py  gives them to a Trainer of Transformers
lightning_batch.py     gives them to a Trainer of Lightning
lightning_loader.py    the batches of an epoch, from any position and at any size
lightning_loop.py      where Lightning's loop stops for a drain, and how it goes on
"""
