"""Recovery inside the process: a worker that survives a failure keeps its Python, its model and its devices.

rounds.py         `rdzv.rounds()`, and the world of one iteration of its loop
group.py          the process group of a round: made, guarded, and kept until nothing uses it
kept_group.py     a group that stays the same object in all rounds, with its DDP wrappers
tracked_state.py  attaches the tracker to an `rdzv.State`; state.py has an earlier name of that class
repeat.py         `world.step()`: a training step that can be done again
tracker.py        follows a state through its steps, and knows where the script resumes
undo.py           puts back the shared values after a broken step
own.py            all that belongs to one rank
copies.py         gives each worker a copy of these
channel.py        the gloo group that carries the copies; meeting.py decides who waits there
loaders.py        the position of a data loader
contents.py       the encoding of values in messages and files
attributes.py     the attributes of modules that all ranks agree on
wrappers.py       makes a new DDP wrapper round its sums like the last one
lint.py           finds what a recovery cannot repeat; advice.py has the warnings
sharing.py        gives the newest state to a new process group
newest.py         who has the newest state, and who sends it to whom
transfer.py       sends the tensors of a nested value
saving.py         `state.save()` and `state.restore()`
remade.py         `state.load()`: values that are made again in each round, like a sharded model
shards.py         who has which part of a sharded tensor, and sends it
before_loop.py    notices a script that needs its round before the loop, for --late-seats
joining.py        `rdzv.join()`; join.py has the same loop without rdzvrun
round_store.py    the bootstrap store, whose waits end with the round
gloo_sockets.py   end collectives of gloo, which has no function for it
errors.py         RoundBroken and StateLostError

rdzv.state describes the state.
A script uses the names in `rdzv`. Only functions import torch, because `import rdzv` must work without it.

It may import rdzv.state and all below that, but not rdzv.rescue.

No exception is injected into a script, because one inside an optimizer's step would leave the parameters half changed.
The connections of the process group are closed instead, so that its collectives fail. Each worker has a copy of the
values of all ranks, so any survivor can replace any rank. Late seats need no quorum in each step, which would make the
training depend on the daemon.
"""
