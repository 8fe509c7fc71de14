"""Callbacks for training frameworks. Each module needs its framework.

lightning.py     for `Trainer(callbacks=[...])` of Lightning
transformers.py  for `Trainer(callbacks=[...])` of Hugging Face Transformers
phases.py        a phase between two callbacks
global_batch.py  the accumulation that keeps the global batch
"""
