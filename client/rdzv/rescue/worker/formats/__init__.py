"""Readers of what earlier releases have stored. Nothing writes these formats, and tests/releases has a file of each.

module_lists.py   a rescue of release 0.4 or 0.5, or a snapshot of 0.5
object_names.py   the names of objects in a loop that began with release 0.6 or 0.7
side_files.py     the files beside a saved step of release 0.9 or earlier
dated_folders.py  the output folder of a loop of release 0.10
shared_paths.py   the paths that the loops of release 0.10 have shared

rdzv.rescue.worker.drivers.loop.replaying_resumer replays the step of a loop of 0.5. Release 0.6 has today's format with
fewer keys. rdzv.rescue.storage.migrations reads the records of trainings.
This folder may import all of rdzv.rescue except the drivers.
"""
