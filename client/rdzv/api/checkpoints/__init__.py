"""Find the checkpoint to resume from, and see the saves and loads of a script. Nothing here imports torch.

latest.py       chooses among the checkpoints of a directory
layouts.py      the files that each framework writes, and their order
deepspeed.py    the same for DeepSpeed
megatron.py     the same for Megatron-LM
names.py        what a name shows
files.py        whether one file was written to its end
unknown.py      what looks like a checkpoint, but has no known layout
observer.py     reports each call that saves or loads to the launcher
written.py      finds the checkpoints among the files of those calls
guard.py        keeps a round that has not resumed from overwriting them
placeholder.py  a folder that stands for a snapshot in memory

It may import rdzv.compat and the small modules of a worker, but no kind of recovery.
"""
