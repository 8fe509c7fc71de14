"""What both rehearsals need: they record steps, kill workers, and compare the same steps after the restart.

sketches.py    when two results count as equal, and the tolerance for rounding; pure
records.py     what a launcher and its workers exchange
census.py      finds and sketches values
reading.py     records a worker's steps through torch's hooks
comparison.py  the differences between the two records of a rank; pure
conclusion.py  the result; pure
node.py        the launcher, which gives its workers their plans, and exchanges findings with the other nodes
resume/        `--rehearse-resume`. The parts of `--rehearse` are in rdzv.rescue

The parts in a worker need only torch and the standard library.
"""
