"""Saved steps outside of a job, for `rdzvctl rescues`. All calls block, and raise Refused or OSError.

commands.py     the commands, and what they print
listing.py      finds and describes the trainings of a folder or a bucket, and removes one
shards.py       reads the tensors of a shard once and in order, and checks them
assembly.py     decides whether the parts of all ranks are one tensor, and puts them in their places
safetensors.py  writes that format as the parts arrive
with_torch.py   reads the small state and a survivor's file, and writes the file of `--optimizer`
export.py       chooses the tensors of each model, and publishes the result
own_checkpoints.py  compares its keys with those of the trainer's checkpoints

Only with_torch.py imports torch or reads a pickle.
"""
