"""Random training loops, with faults and without. Both must give the same bits: `python -m
tests.inprocess.differential`."""
