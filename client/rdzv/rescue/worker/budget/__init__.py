"""The CPU time that `--rescue` may take from the training thread. See docs/rescue/limits.md.

spent.py          the five limits, and what a training has used. It needs no torch
meter.py          measures that, and gives the comparisons of large data what is left
step_budget.py    names what exceeds the budget of a step
costly_values.py  decides whether a value that is slow to copy is left out, or saved in fewer steps; pure

It may import only saved_step.py and the parts below that in rdzv.rescue.
"""
