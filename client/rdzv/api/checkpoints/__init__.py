"""Find the checkpoint to resume from, and see the saves and loads of a script. Nothing here imports torch.

kinds.py        the one rule: what a save is
content.py      what a saved value holds
layouts.py      the table of the folders that frameworks write, and their checks
deepspeed.py    the details of DeepSpeed's
megatron.py     the details of Megatron-LM's
names.py        what a name shows
files.py        whether one file was written to its end
listing.py      lists and reads what may be a save, for the rule
latest.py       chooses among the checkpoints of a directory
record.py       the saves of all jobs of a directory, in a file beside it
observer.py     reports each call that saves or loads to the launcher
file_events.py  shares Python's audit events among all that listen to them
written.py      follows the files of those calls through their renames, for the rule
guard.py        keeps a round that has not resumed from overwriting them
placeholder.py  a folder that stands for a snapshot in memory

It may import rdzv.compat and the small modules of a worker, but no kind of recovery.
"""
