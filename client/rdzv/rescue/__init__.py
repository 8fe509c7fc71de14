"""`rdzvrun --rescue` in a worker: keep the last finished step, and resume from it. See docs/rescue.md.

rdzv.observer finds what a training changes, and rdzv.integrations has what is particular to a framework.

launcher.py        messages to and from the launcher
writer.py          writes and checks the files
gpu.py             lets it copy beside a collective that never ends
reading.py         checks and reads them
folder.py          the files of a training; the launcher uses it too
places.py          where they are; job.py has what the launcher knows of that
privacy.py         closes them to other users
ended_launches.py  keeps them until a command under --wrap has succeeded
deletion.py        notices that their output folder was deleted
room.py            removes them when the script needs the disk
torn_saves.py      removes a checkpoint that a kill has cut short
watchdog.py        reports a failed collective of NCCL, for which torch would end the process

adapter.py         what a framework or a loop tells about its training
run.py             one training; replay.py has the steps of a trainer
training_state.py  reads its state, with large_state.py; layer_hooks.py lists the hooks of its layers
sharing.py         finds which tensors are the same on which ranks
restore.py         the format of a saved step, and how it is put back; released.py has earlier formats
torch_hooks.py     replaces methods of torch's classes while it runs
evaluations.py     reports a loop's evaluations as phases
record.py          what the next round must know of it
fingerprints.py    of its settings, data and weights
recognition.py     which earlier training such a call continues; pure
choice.py          which state of that training it gets; pure
resuming.py        finds the facts for both

sentinel.py        refuses an update that is not finite, with numbers.py, late_checks.py and own_gradients.py
divergence.py      lets the script deal with one that returns in the retry
replicas.py        finds a replica that differs from the others
speed_probe.py     times a fixed piece of work

check/             compares a repeated step with its record
stores/            where the last finished step is kept
shards/            the copies in the launcher's memory
data/              lets the data go on where it was
points/            `rdzv.rescue_point()`
rehearsal/         records for `rdzvrun --rehearse`
"""
