"""Observe what belongs to one process or to the disk, and would go wrong in the next process.

file_events.py     what the script does with files; openers.py finds those of loggers and caches
set_up.py          collects that, from the start of the process
file_calls.py      the functions with which it changes a file in a training
os_functions.py    replaces those of `os`, which other code compares
written_files.py   the files that a training has written
later_files.py     guards the reads of those that have moved on since the saved step
hand_overs.py      follows the writes that a training hands to a thread
file_names.py      finds those to which a restart gives another name
new_folder.py      copies a training's files into the output folder of a restart
repeated_files.py  lets a repeated step remove or create a file again
signal_flags.py    the flags that the script's handler of SIGTERM sets, which a resume clears
watch.py           when to look at the following, and the lines, each once in a job
open_files.py      flushes the files that the script keeps open
timers.py          finds readings of a monotonic clock on which the script's decisions depend
parameters.py      finds parameters that a step has replaced
sources.py         the source code of the script's running functions

It may import rdzv.rescue.worker.files and all parts below that.
"""
