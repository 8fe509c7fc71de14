"""The daemon's rules for `--rescue`, which saves and resumes the state of a training without the script's checkpoints.

rescue.py     names the node that writes the last step of a broken round
rescued.py    what was saved of each round, for people
partners.py   chooses the node that keeps a copy of each member's snapshots
pairing.py    the result of that choice
shards.py     waits for the number of nodes that a sharded snapshot fits
resumes.py    whether resuming is the reason why rounds fail
trainings.py  where the rescues of a job are stored
releases.py   refuses a node whose release cannot exchange snapshots with the others
state.py      `Job.rescue`
"""
