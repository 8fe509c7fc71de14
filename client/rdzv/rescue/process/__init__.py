"""Name what belongs to one process and goes wrong in the next. Only dated folders are put back.

watch.py        when to look, and the lines, each once in a job
open_files.py   flushes the files that the script keeps open, and finds those that it has emptied
sources.py      the source code of the script's running functions
headers.py      finds files that the script empties at its start, and opens again for each row
timers.py       finds readings of a monotonic clock on which the script's decisions depend
parameters.py   finds parameters that a step has replaced
dated_folders.py  gives a resumed script its first output folder
signal_flags.py finds the flags of its handler of SIGTERM, which a resume clears

It may import rdzv.rescue.files and all parts below that.
"""
