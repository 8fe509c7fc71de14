"""The store that copies each saved step. See docs/rescue/sharded-models.md.

A dead worker takes its shard along, so a write at the failure would be too late. Each rank copies its shard in each
saved step into a *slot*: memory that its launcher holds. The shards of all ranks from one step are a *snapshot*.
rdzv.rescue.storage has their format, their places, and the choice among them.

Without torch, so that the launcher can use them:

plan.py         which steps are saved, where they go, which slots are free, and why; pure. Begin here
pace.py         its arithmetic: the limits for memory and disk, the cost of a copy, the intervals; pure
cover.py        what failures will cost with these limits; pure
filing.py       lets the mover write a slot to the folder
slowdown.py     how long transfers to the partner rest; pure

In a worker:

store.py        the store itself
parts.py        the tensors that a rank copies
image.py        where these tensors are in a slot; tail.py writes the rest
pressure.py     asks for writes while memory gets scarce, and frees the slots when it runs out
copier.py       copies them beside the next step, in the pieces of chunks.py or gathered.py; stamps.py shows changes
mapped.py       allocates and pins the slots in the background
samples.py      notices that they have changed meanwhile
writes.py       writes a slot to the folder or the bucket in the background
sends.py        the same for the partner
shelf.py        the slots of a rank, by the numbers of the plan
voter.py        fills them, votes with the times of step_times.py, and carries the decisions out
announcements.py  the lines and the log of these decisions
reporter.py     what the launcher learns of them
filler.py       gives the voter of a trainer its thread and its collective
later.py        keeps the snapshots of the script's later trainings
finding.py      finds, fetches and checks the snapshot that a round resumes from; chooser.py is the part of rank 0
remote.py       reads the shards of other nodes and of the bucket
bringing.py     the same for indexes, and for the records of steps

It may import all that rdzv.rescue.worker.stores may.

A gap is counted in steps and planned ahead, because the ranks share no clock and do not meet in it. A snapshot has the
length of its gap, so that any node can distinguish a planned repetition from a loss.

Limits:

- A trial of slow copies saves only each second step, in 20 steps of 1,000.
- A job notices only at its next saved step that its slots have given way to the script.
- With one slot, or during a write with two, a checkpoint of the script may bring no saved step.
- Lightning's epochs and validations bring a saved step only if their step is known to be the same on all ranks.
- If storage is away at the end of a sharded training that another one follows, that end is not written again.
- At another size, a script's own `dcp.load` fetches its ranges within the timeout of its process group.
- Slots are blamed for a kill for lack of memory if they have 2 % of the node's memory. The node then takes none.
- A save of the script waits for our files for at most 5 s for room, and 5 s for its record.
"""
