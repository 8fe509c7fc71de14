"""The hidden folder of a training's rescues. The launcher uses it too, so only reading.py and writer.py need torch.

folder.py          the names of its files, their records, and how a new file replaces a rescue or a checkpoint
places.py          where the folder is: `--rescue-dir`, or beside the output folder
privacy.py         its permissions
room.py            removes files when the script needs the disk
writer.py          writes a rescue, and publishes it only if it is whole and finite
reading.py         checks and reads one
torn_saves.py      removes a checkpoint of the script that a kill has cut short
ended_launches.py  keeps the files until a command under `--wrap` has succeeded
unshared.py        the lines for nodes that share no folder
small_files.py     the files that travel with the shards of such nodes
course.py          whether two records are of the same training; pure

rdzv.node.launcher.rescue.leftovers removes the files of old jobs.
It may import only saved_step.py and the parts below that in rdzv.rescue.
"""
