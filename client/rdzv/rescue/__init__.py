"""`rdzvrun --rescue` in a worker: when a round breaks, a survivor saves the last finished step. See docs/rescue.md.

In data-parallel training each worker has all weights. They change only in the optimizer's update, so a thread can
save them while the training thread is blocked. All small state is copied once in each step.

rdzv.state describes the state, and rdzv.integrations has what is particular to a framework.

launcher.py        messages to and from the launcher
holder.py          holds the last finished step, and writes it when the launcher asks
checks.py          finds a training whose rescue would be wrong
writer.py          writes and checks the files
gpu.py             lets it copy beside a collective that never ends
reading.py         checks and reads them
folder.py          the files of a training; the launcher uses it too
places.py          where they are; job.py has what the launcher knows of that
privacy.py         closes them to other users
deletion.py        notices that their output folder was deleted
room.py            removes them when the script needs the disk
watchdog.py        reports a failed collective of NCCL, for which torch would end the process

loop.py            follows a hand-written loop from one `rdzv.rescue_point()` to the next
loop_formats.py    the kinds of checkpoint that it writes
loop_file.py       the checkpoint that it shares with the script
continuation.py    whether the script continues from its rescue

training.py        one call of a trainer's `train()` or `fit()`: its phases, and the replayed step that resumes it
training_state.py  what its rescue has
record.py          what the next round must know of it
fingerprints.py    of its settings, data and weights; batch_marks.py has that of a batch
draws.py           the random numbers of a stream
recognition.py     which earlier training such a call continues; pure
choice.py          which state of that training it gets; pure
resuming.py        finds the facts for both

shards/            the snapshots of a sharded model
"""
