"""How a worker uses the hidden folder of a training's rescues. rdzv.rescue.storage has its layout and its rules.

places.py          where the folder is: `--rescue-dir`, or beside the output folder
patience.py        waits for a place that does not answer
attachments.py     the data that a rank needs beside a saved step
room.py            removes files when the script needs the disk
copies.py          copies files of the script between two trainings
writer.py          writes a rescue, and publishes it only if it is whole and finite
reading.py         checks and reads one
unshared.py        the lines for nodes that share no folder

Without torch, so that the launcher can use them:

torn_saves.py      removes a checkpoint of the script that a kill has cut short
ended_launches.py  keeps the files until a command under `--wrap` has succeeded

It may import only the catalogue and the parts below that in rdzv.rescue.
"""
