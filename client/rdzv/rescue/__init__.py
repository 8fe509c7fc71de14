"""`rdzvrun --rescue` in a worker: when a round breaks, a survivor saves the last finished step. See docs/rescue.md.

In data-parallel training each worker has all weights. They change only in the optimizer's update, so a thread can
save them while the training thread is blocked. All small state is copied once in each step.

rdzv.state describes the state, and rdzv.integrations has what is particular to a framework.

launcher.py        messages to and from the launcher
holder.py          holds the last finished step, and writes it when the launcher asks
checks.py          finds a training whose rescue would be wrong
writer.py          writes and checks the files
folder.py          the hidden folder; the launcher uses it too
watchdog.py        reports a failed collective of NCCL, for which torch would end the process

loop.py            follows a hand-written loop from one `rdzv.rescue_point()` to the next
loop_formats.py    the kinds of checkpoint that it writes

training.py        one call of a trainer's `train()` or `fit()`: its phases, and the replayed step that resumes it
training_state.py  what its rescue has
choice.py          whether such a call resumes from a rescue; pure
resuming.py        finds what that choice is between
"""
