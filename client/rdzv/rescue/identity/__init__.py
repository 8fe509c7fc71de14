"""Decide which earlier training a new one continues, and which of its saved states it gets.

fingerprints.py  which settings, data, weights and script text count, as short texts. Each adapter adds its options
recognition.py   which differences in those make it another training, also with `--rescue-from`; pure
choice.py        chooses between a rescue and a checkpoint; pure
record.py        NAME.json, with what the next round must know of a training
deletion.py      notices that its output folder was deleted

Of rdzv.rescue it may import only the files and the parts below them.
"""
