"""Check each resume: a repeated step must be the one that had run before.

steps.py        takes a few numbers of each step, and compares those of a repeated step
records.py      keeps these numbers in memory that the launcher holds. It needs no torch
sketches.py     the rules of the comparison, which a rehearsal has too; pure
left_out.py     names the values that no rescue has
stale_steps.py  names a change that was found too late for a saved step

It may import the data and all parts below it in rdzv.rescue.
"""
