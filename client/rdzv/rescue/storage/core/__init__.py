"""All decisions about saved steps. Pure. Each decision that a user could miss comes with its line.

The facts:

label.py        what a shard is of
manifest.py     what it has beside its tensors
index.py        what is known of its training
entries.py      what a place lists, and its three answers: present, absent and unknown

Why did a round resume from this step? These decide one after the other:

owner.py        whose trainings the job may continue
recognition.py  which of them the script is about to train
lengths.py      whether its settings differ only by another estimate of its length
choice.py       which of its snapshots is taken, and where each rank gets its shard
waiting.py      whether the round waits for a place that does not answer
requests.py     whether that step or the script's checkpoint counts

Why is this step here, or gone?

copying.py      what a node copies when it leaves or arrives, and which step outlives a host
retention.py    what is deleted or marked after a write, at a set-aside, on a full disk, and at the end of a job

rdzv.rescue.worker.stores.slots.plan decides when a running round saves a step, and which slot that overwrites.
"""
