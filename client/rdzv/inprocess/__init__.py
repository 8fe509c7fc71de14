"""Recovery inside the process: a worker that survives a failure keeps its Python, its model and its devices.

rounds.py         `rdzv.rounds()`, and the world of one iteration of its loop
group.py          the process group of a round: made, guarded, and kept until nothing uses it
kept_group.py     a group that stays the same object in all rounds, with its DDP wrappers
state.py          `rdzv.State`, and how it reaches the workers that do not have it
commit.py         whether a step counts, is repeated, or has torn the state
newest.py         who has the newest state
remade.py         `state.load()`: values that are made again in each round, like a sharded model
shards.py         who has which part of a sharded tensor, and sends it
transfer.py       send the tensors of a nested value to all workers
repeat.py         `world.step()`: a training step that can be done again
join.py           `rdzv.join()`: the same loop without rdzvrun
launcher_link.py  the socket to the launcher, and the thread that ends a broken round
round_store.py    the bootstrap store, whose waits end with the round
gloo_sockets.py   end collectives of gloo, which has no function for it
errors.py         RoundBroken and StateLostError
torch_private.py  all private names of torch that this folder uses

A script uses the names in `rdzv`. Only functions import torch, because `import rdzv` must work without it.
"""
