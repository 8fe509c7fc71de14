"""Readers of what earlier releases have stored. Nothing writes these formats, and tests/releases has a file of each.

v05_restore.py     a rescue of release 0.4 or 0.5, or a snapshot of 0.5
v09_side_files.py  the files beside a saved step of release 0.9 or earlier
v010_folders.py    the output folder of a loop of release 0.10
v010_later.py      the paths that the loops of release 0.10 have shared

rdzv.rescue.worker.drivers.loop.v05_resumer replays the step of such a loop. Release 0.6 has today's format with fewer
keys.
This folder may import all of rdzv.rescue except the drivers.
"""
