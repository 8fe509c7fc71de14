"""The memory that a worker shares with its launcher: one page for each worker and round.

layout.py    where each value is
mine.py      the page of this process, for `rdzv.progress` and its relatives
counting.py  counts the steps of a script that reports none
optimizers.py reads the optimizers' own counts, which show a restart that loses steps
saves.py     notifies the launcher of saves and loads, and pauses for a stop
weights.py   looks for NaN in the weights, now and then
transfers.py reads numbers from a GPU without waiting for it
tally.py     its time in steps and in phases
own_time.py  the part of that time in which it does not wait for other workers
evidence.py  how this process can say what it does while it hangs
recorder.py  sends its last collectives
motion.py    whether its training thread moves in a pause
compiling.py notices torch.compile, which may take minutes
sigterm.py   lets it survive the SIGTERM of a drain; loaders.py does the same for the processes of its loaders
threads.py   hides our threads from a script that joins all threads

The launcher's end is rdzv.node.launcher.watch.pages.

Every value is one 8-byte word, which is never torn. Several words may be from different moments, because a worker can
be stopped or killed between two of them. So a reader never waits for words that agree.

Of rdzv it may import only rdzv.compat.
"""
