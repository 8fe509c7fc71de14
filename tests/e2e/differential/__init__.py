"""Random training loops, with faults and without. Both must give the same bits: `python -m tests.e2e.differential`."""
