"""`rdzvrun --rescue` in a worker: keep the last finished step, and resume from it. See docs/rescue/overview.md.

A *driver* decides when the state is read, and who resumes. A *store* keeps that state. Each part imports only the
parts below it, rdzv.rescue.storage, rdzv.rescue.observer and rdzv.state. rdzv.rescue.frameworks has what is particular
to a framework.

drivers/          a trainer, our loop, or the script's own checkpoint
run.py            leads the steps of a trainer or a loop into a store; step_contents.py builds what is stored
resume_check.py   reacts to a resume that differs
resumption.py     the saved state that a training continues
file_check.py     collects the facts about its files; script_files.py records them
folder_change.py  brings them to a new output folder
stepping_aside.py ends a worker that must not resume
contract.py       decides that; pure
new_settings.py   gives restored optimizers the settings of the script
branching.py      begins a new training from the step of `--rescue-from`
setups.py         takes over the history of a saved step
gap.py            takes the hooks off for the steps that are only counted
formats/          readers of what earlier releases have stored
restore.py        puts the saved weights, optimizer and other values into the objects of a new round
candidates.py     reads the rescues and checkpoints of a training
resuming.py       lets all ranks agree on one, and prints the choice
sharing.py        finds which tensors are the same on which ranks
replica_groups.py decides from that which ranks stand in for each other; pure
first_update.py   notes the first update of each optimizer
rehearsal/        records steps for `rdzvrun --rehearse`
earlier_jobs.py   names the rescue beside which a training starts afresh
records_search.py collects the records of the trainings that a new one could continue
own_stop.py       notices that the script stops by itself
guards/           NaN, replicas that differ, slow devices, failed collectives
stores/           a survivor's own tensors, or slots in the launcher's memory
check/            compares a repeated step with its record
capture/          reads the state of a step
process/          observes the script's files, flags and timers, and flushes its logs
data/             lets the data go on where it was
identity/         the fingerprints and the record of a training
files/            the hidden folder, and reading and writing there
budget/           the CPU time that all this may take
start_errors.py   turns the rescue off after a bug at a training's start
saved_step.py     the record of a saved step. No other module knows its keys
adapter.py        what a framework or a loop reports about its training
stored_record.py  the base of their typed positions
tensor_keys.py    the names of large tensors
torch_hooks.py    the tool with which the other parts hook into torch for one training; it has no hook itself
own_errors.py     tells a bug of the restore from other errors
job.py            what the launcher knows of the job
launcher_link.py  the socket to the launcher, and the lines for a script that no driver follows
messages.py       the records that a worker sends there

All that changes in the script's process
----------------------------------------
These only observe:
- An audit hook sees which files the script opens, moves, removes and lists. No content is read.
- In a training, `torch.save`, safetensors, NumPy's `save` functions and `shutil.copyfile` are wrapped. So are the
  functions of `os` that make, move or remove files, `Thread.start` and `ThreadPoolExecutor.submit`. In other threads,
  an error handler of `shutil.rmtree` gets the unwrapped `os.rmdir`.
- `Module.train`, `Module.__call__`, `state_dict`, `backward` and `GradScaler.step` are wrapped. Optimizers get hooks.
- The objects that the loop's variables or the trainer refer to are read, and the heap is searched for a few types.

These act in each round, beside those in docs/rescue/rules.md:
- `Trainer.train`, `Trainer.fit`, torchtitan's load, and some of their private methods are wrapped. So are private
  methods of the DataLoader, and `__iter__` of the script's data sets.
- A save of weights with NaN is held. A replica of DDP that differs gets the weights of the majority.
- With `rdzv.rescue_point()`, the script's checkpoint is replaced, and some loads are served from memory.

These act only in a resume:
- Hooks that the training had removed from layers are removed. A flag that the handler of SIGTERM had set is cleared.
- Streams are read again, and their counters are assigned.
- A `torch.save` at the top of the epoch is skipped if its file is unchanged. Variables that those lines set get the
  values from their first run.
- `os.remove`, `os.unlink`, `os.rmdir`, `shutil.rmtree`, `os.mkdir`, `os.link` and `os.symlink` raise no error for a
  change that the same step has made before.
"""
