"""The mover: a process of the launcher that takes snapshots off its node, and brings them back. It has no torch.

It decides nothing about a training. Workers choose which snapshot is sent, and which one a round resumes from.
Its death costs only the copies that it keeps for another node. See docs/rescue/snapshots.md.
A partner gets full copies, and may lag. Parity would save no traffic, and a rebuild would read a whole group.

main.py        starts the process
settings.py    what it gets from its launcher
door.py        receives the calls of rdzv.rescue.storage.mover_calls
service.py     executes them

What it has:

copies.py      the copies of another node's shards, and their memory
on_disk.py     those on the disk of the rescue
spill.py       moves them there, if the workers need that memory to start
records.py     the records of the steps after a snapshot, for the check of its resume
node.py        all of these, and the present round

Between movers:

wire.py        frames and messages
handshake.py   the proof of the round's key, and TLS
lanes.py       several connections for one shard
server.py      answers other movers
sender.py      sends to the partner
hand_over.py   gives what only this node has to one that stays
throttle.py    how fast it sends; pure
fetching.py    reads from another mover
prefetch.py    does so ahead on a newcomer

Storage, whose places are in rdzv.rescue.storage:

writing.py     writes shards to the bucket or the folder
clerk.py       changes the small files for the workers

The mover also writes to the folder, because a worker whose write hangs would keep its GPU. Shards that another host has
anyway are not sent, except on private disks if the job has a bucket. Frozen weights are in no snapshot.
"""
