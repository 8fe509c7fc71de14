"""The places that keep saved steps, each in its released layout. They decide nothing, and all their calls block.

place.py        the calls that all have, and which errors mean "unknown"

slots.py        the memory of a launcher. rdzv.rescue.storage.mover.copies is that of a partner
shards.py       a shard as chunks with checksums, wherever it is
body.py         its manifest, attachments and table
bundle.py       the records of the steps after it

disk.py         a folder. It consists of:
folder.py         the files and records of one training, and a survivor's rescue
files.py          its snapshots
generations.py    which of them are dropped, for nodes that return with one
claims.py         whether its job lives
moves.py          its paths after a copy or a move
privacy.py        the permissions
lineages.py     the index of a lineage in a folder, and the mark of a finished chain

bucket.py       a bucket. It consists of:
bucket_index.py   its trainings and their jobs
stored.py         one shard, and its manifest
marks.py          which snapshots are out of use
storage.py        put, get, list and delete, also for a mount without rename
objects.py        the same through obstore; aws.py has its settings, and store_errors.py its errors
transfers.py      the connections, the memory and the retries of transfers
"""
