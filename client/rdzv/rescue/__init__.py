"""`rdzvrun --rescue` in a worker: when a round breaks, a survivor saves the last finished step. See docs/rescue.md.

In data-parallel training each worker has all weights. They change only in the optimizer's update, so a thread can
save them while the training thread is blocked. All small state is copied once in each step.

link.py          messages to and from the launcher, and the thread that answers them
replica.py       which step this worker can save, and the lock that keeps it unchanged
writing.py       writes and checks the files
folder.py        the hidden folder; the launcher uses it too
exchange.py      gives each rank the small state of all ranks
watchdog.py      reports a failed collective of NCCL, for which torch would end the process
tensors.py       copies of small tensors, and probes of large ones

point.py         `rdzv.rescue_point()`
loop.py          follows a hand-written loop from one such call to the next
loop_formats.py  the three kinds of checkpoint that it writes

training.py      one call of a trainer's `train()` or `fit()`: its rescue, and the blank step that resumes from it
choice.py        whether such a call resumes from a rescue; pure
resuming.py      finds what that choice is between
attributes.py    the state that callbacks and modules keep in attributes
transformers.py  all that is particular to Transformers
lightning.py     all that is particular to Lightning
"""
