"""Decide which earlier training a new one continues, and which of its saved states it gets.

fingerprints.py  short texts for its settings, data and weights
recognition.py   compares those with the earlier trainings; pure
choice.py        chooses between a rescue and a checkpoint; pure
record.py        NAME.json, with what the next round must know of a training
deletion.py      notices that its output folder was deleted

Of rdzv.rescue it may import only the files and the parts below them.
"""
