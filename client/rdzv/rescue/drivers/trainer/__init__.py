"""The driver for a framework that owns the training loop, such as Transformers or Lightning. See docs/adapters.md.

run.py  reads the state at each update, and resumes by replaying the saved step

It may import all of rdzv.rescue except the other drivers, and no framework.
"""
