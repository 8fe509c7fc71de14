"""Console lines, and the output of workers.

console.py         the launcher's own lines on stderr
debug_lines.py     those of --log-level=debug
marks.py           the form of those lines for `rdzvrun --hosts`
wait.py            why the node waits, with a clock
terminal.py        colours and width of a terminal
writer.py          writes to stdout or stderr in a thread
losses.py          what follows if output is lost
orphans.py         the output of processes that outlive the launcher
stdio.py           decides where each worker's output goes
relay.py           one thread that reads the output of all workers
line_prefixer.py   merges the output of several workers into lines
canvas.py          lets their progress bars share a terminal
folding.py         holds back tracebacks of secondary failures
kept_lines.py      the last lines of each worker, for `rdzvctl logs`
tail.py            the end of a worker's stream, with the beginning of its traceback
log_files.py       log files in the layout of torchrun
logs_specs.py      log files where a plug-in of torchrun puts them
log_writer.py      the queue for log files, which drops lines if their disk fails
failure_report.py  reads error files, and recognises secondary failures
"""
