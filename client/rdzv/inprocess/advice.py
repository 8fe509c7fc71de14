"""Warnings about a script whose training a recovery would change. Each names the object and the remedy."""

from __future__ import annotations

import logging
import os

log = logging.getLogger("rdzv")

KEPT_APART = (
    "state.{name} differs between the ranks, so each rank keeps its own. Declare it with rdzv.PerRank(...), or give "
    "it the same content on all ranks"
)
EQUALISED = (
    "state.{name} differs between the ranks, and all get that of rank {rank}. If each rank needs its own, declare it "
    "with rdzv.PerRank(...)"
)
DIVERGED = (
    "state.{name} has become different between the ranks. After a failure, a rank would get that of another one. "
    "Declare it with rdzv.PerRank(...)"
)
LATE = (
    "{what} changes after optimizer.step() or between steps. If a worker dies there, its rank loses this change. Make "
    "the change inside world.step(), before optimizer.step()"
)
LATE_DRAWS = (
    "random numbers are drawn after optimizer.step() or between steps. If a worker dies there, its rank may draw other "
    "numbers than without the failure. Draw them inside world.step() before optimizer.step(), or inside "
    "torch.random.fork_rng(). A DataLoader draws one for each epoch, unless it has generator=torch.Generator()"
)
LOADER_DRAWS = (
    "the processes of state.{name} draw random numbers. After a failure they draw other ones. Use rdzv.StepSampler "
    "with seeded_dataset(), or num_workers=0, or let the data set's state_dict() save the state of the generators"
)
DIVERGED_MODEL = (
    "{what} have become different between the ranks. After a failure, a rank would get those of another one. Keep them "
    "equal, as DDP and SyncBatchNorm do, or let each rank save them in its own checkpoint"
)
OUTSIDE = (
    "{what} outside of world.step(), so a new worker does not get the random state and the per-rank values of the one "
    "that it replaces. Put each step into `with world.step(state)`"
)
AFTER_OPTIMIZER = (
    "a collective follows state.{name}.step() inside world.step(). If the round breaks there, the rest of the block is "
    "left out. Move the collective behind the block"
)
BETWEEN_OPTIMIZERS = (
    "a collective is between state.{name}.step() and the step of another optimizer. If the round breaks there, no "
    "worker has a complete state, and the job needs a checkpoint. Give each optimizer its own world.step()"
)
AFTER_COLLECTIVE = (
    "state.{name} changes between two steps that have a collective between them. If the round breaks there, the change "
    "may be left out. Make the change inside world.step()"
)
ACCUMULATES = (
    "a step has computed gradients for state.{name}, and no optimizer has used them. They are lost in a recovery. Put "
    "all micro-batches of an optimizer's step into one world.step(), and give a GradScaler to the state"
)
UNKNOWN_PARAMETERS = (
    "state.{name} has parameters that are in no module or tensor of the state, so new workers do not get them. Give "
    "them to rdzv.State"
)
ATTRIBUTES = (
    "this worker continues without the value of {what}, because state_dict() does not have it. Of other attributes of "
    "a module, a new worker gets only small values that all ranks agree on. Make it a buffer, return it "
    "from get_extra_state(), or set it in each round"
)
NO_RESIZE = (
    "state.{name} differs between the ranks, and their number has changed from {old} to {new}. Values of ranks that "
    "are gone are dropped. Declare it with rdzv.PerRank(..., resize=FUNCTION)"
)
NO_COPY = (
    "no worker has the value of state.{name} for each rank at step {step}, so ranks that are behind get that of rank "
    "{rank}. Use world.step() for each step, and state.save() and state.restore() for checkpoints"
)
CUT = "step {step} counts, but the round broke after its optimizers, so the rest of its block was left out"
HEAVY = (
    "state.{name} belongs to a rank, and {megabytes:.0f} MB of it are sent to all workers in each step. Keep only "
    "positions and seeds there, from which the script can compute the rest"
)
UNEVEN = (
    "the ranks have not made step {step} together, so world.step() no longer waits for them in this round. A new "
    "worker does not get the random state and the per-rank values of the one that it replaces{names}. To keep these, "
    "give all ranks the same number of steps between two collectives"
)
NO_CHANNEL = (
    "the workers cannot connect to each other with gloo ({error}), so a new worker does not get the random state and "
    "the per-rank values of the one that it replaces. Set GLOO_SOCKET_IFNAME to an interface that all nodes reach"
)
FROZEN_LATER = (
    "a parameter was frozen after its DDP wrapper was made. The wrapper of the next round has other buckets, so its "
    "sums are rounded in another way. Make the wrapper again when you freeze parameters"
)
NO_REPLICAS = (
    "state.{name} is a {kind}, whose shards have no replicas. Give state.load() a function that loads a checkpoint: "
    "otherwise the first failure ends all workers"
)
OTHER_SAMPLER = (
    "the sampler of state.{name} is for rank {rank} of {size}, and this worker has become rank {new_rank} of "
    "{new_size}. Use a sampler that follows the world size"
)


class Advice:
    """Logs each warning once, and by default only on rank 0, because all ranks run the same script."""

    def __init__(self) -> None:
        self._given: set[tuple[str, object]] = set()

    def give(self, text: str, *, on_any_rank: bool = False, **values: object) -> None:
        key = text, values.get("name", values.get("what"))
        if key not in self._given and (on_any_rank or os.environ.get("RANK", "0") == "0"):
            self._given.add(key)
            log.warning("rdzv: %s", text.format(**values))
