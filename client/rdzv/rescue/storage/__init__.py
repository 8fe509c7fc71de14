"""The catalogue of saved steps: where they are, whose they are, and which are used or deleted. It has no torch.

core/           all decisions; pure. Begin here
places/         memory, folder and bucket, with the same few calls
mover/          the process that takes snapshots off its node, and brings them back

Mover, launcher and worker carry the decisions out through these:

keeping.py      marks and deletes in any place
recalling.py    finds the trainings that a job continues
errands.py      the changes to a training's small files
posting.py      lets the mover make those, so that no step waits for a file
mover_calls.py  all other calls to the mover

migrations.py reads the records and files of earlier releases, so that all others know only today's form.

It imports nothing from the drivers or the observer.
"""
