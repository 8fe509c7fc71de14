"""Check each resume: a repeated step must be the one that had run before.

records.py   a few numbers of the last steps, in memory that the launcher holds. It needs no torch
steps.py     takes these numbers, and compares those of a repeated step
sketches.py  the rules for that, which a rehearsal has too. Pure
left_out.py  names the values that no rescue has
"""
