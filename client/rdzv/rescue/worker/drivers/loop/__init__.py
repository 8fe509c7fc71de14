"""The driver for a hand-written loop with `rdzv.epochs()` and `rdzv.batches()`.

A *boundary* is the beginning of an iteration that follows an update. The state is copied there, and the next round
begins there. No step is replayed, and none makes a collective of ours in the script's process group.

calls.py         the two iterators: which training they belong to, and which wrappers around them are refused
loop.py          the epochs and passes of one training, and its boundaries
scopes.py        the script's variables at an epoch and at a pass; iterations.py follows its iterators
epoch_items.py   describes the item of an epoch
resumer.py       brings a loop back to a saved boundary; replaying_resumer.py does so for the state of an update
run.py           captures each boundary, and reads it beside the next step; boundary.py has these records
agreement.py     copies it by the plan, and votes on it, without a wait for another rank
channel.py       the process groups of those votes; side_thread.py is their thread
steps.py         notices forward passes and updates, and keeps the order of DDP's buckets
declared.py      finds the models and optimizers of the `rdzv.State`, and refuses those that cannot be rescued
place.py         where a boundary is, and whether the script has loaded a later state; pure
own_checkpoint.py collects the facts for that; loaders.py notices cut data, and offsets.py a shifted epoch
own_stop.py      saves the last step if the script stops by itself
exits.py         whether a step is finished where the script stops by itself
position.py      the records with which a rank gets back to a boundary
script_saves.py  the script's own `torch.save`: records its checkpoints, and skips one during a resume

One snapshot, file by file:

1. At a boundary, loop.py captures what rdzv.rescue.observer has seen change.
2. `stores/slots/plan.py` has given that step a slot of the launcher's memory. Beside the forward pass, agreement.py
   copies this rank's tensors there, and votes.
3. After a failure, `stores/slots/finding.py` finds the newest step of which each part is in a slot, at a partner, or in
   storage.
4. resumer.py skips to the batch, and `check/steps.py` compares the repeated steps with their records.

It may import all of rdzv.rescue.worker, and rdzv.rescue.frameworks.deepspeed for a loop with an engine.
"""
