"""The API for training scripts. `import rdzv` loads nothing; each name is loaded at its first use.

rdzv.Store()       a torch.distributed.Store that the daemon holds
rdzv.round()       the round of this worker
rdzv.is_current()  whether this round is still the active one
rdzv.progress()    report a finished step
rdzv.phase()       report a part of the script that is no step, like a checkpoint
rdzv.rounds()      a loop whose process survives the failure of others; see also State, PerRank and RoundBroken
rdzv.publish()     write a result that appears only if it is complete
rdzv.join()        take part in a job without a launcher
rdzv.should_stop() whether this worker must save its state and exit; see also on_stop and leave
rdzv.StepSampler() the same samples in each step, for each number of workers
rdzv.latest_checkpoint()  the newest checkpoint that was saved completely
rdzv.batches()     a loop that resumes at its batch, under `rdzvrun --rescue`; see also epochs
rdzv.rescue_point()  what a survivor saves if the round breaks, under `rdzvrun --rescue`
rdzv.__version__   the version of the installed package

run.py is `rdzvrun`, ctl.py `rdzvctl`, and torchrun.py the backend for `torchrun`. integrations/ has callbacks for
trainers. All other folders are private. docs/design.md has the processes that they run in:

node/         runs in rdzvrun: one node with its workers
bare/         runs by path, with the standard library alone: keeper, spawner, zygote and store server
torch_agent/  runs in torchrun: one node whose workers belong to torch's agent
operator/     runs in rdzvctl
net/          for all of them: addresses, connections, blocking calls
storage/      for workers, rdzvrun and its mover: the catalogue of saved steps, and their places

These run in a worker, as the modules of the names above do:

rescue/       saves the last finished step when a round breaks
observer/     finds what a training changes
inprocess/    recovery inside the process
state/        what these know of a training's state
checkpoints/  which checkpoints are complete
samples/      which samples each step trains
page/         the memory that a worker shares with its launcher
links/        its sockets to the launcher
compat/       private names of torch and CPython, frames, bytecode and ctypes
layer_attributes.py  the numbers and flags of layers, for `rounds()` and `state.save()`
secondary.py  which errors follow from the failure of another worker
"""

from __future__ import annotations

import importlib
import os
from typing import TYPE_CHECKING, Any

from rdzv.page import sigterm as _sigterm

if TYPE_CHECKING:
    from rdzv.checkpoints.latest import latest_checkpoint
    from rdzv.current import DaemonUnreachableError, is_current
    from rdzv.declared import State
    from rdzv.inprocess.errors import RoundBroken
    from rdzv.inprocess.rounds import World, rounds
    from rdzv.joining import join
    from rdzv.publishing import publish
    from rdzv.reporting import phase, progress
    from rdzv.rescuing import batches, epochs, rescue_point
    from rdzv.samples.sampler import StepSampler
    from rdzv.state.declared_values import PerRank
    from rdzv.stopping import leave, on_stop, should_stop
    from rdzv.store import RoundOverError, Store, StoreError, StoreLostError
    from rdzv.worker import NotAWorkerError, Round, StateLostError
    from rdzv.worker import current_round as round  # noqa: A004  # rdzv.round() reads best

__all__ = [
    "DaemonUnreachableError",
    "NotAWorkerError",
    "PerRank",
    "Round",
    "RoundBroken",
    "RoundOverError",
    "State",
    "StateLostError",
    "StepSampler",
    "Store",
    "StoreError",
    "StoreLostError",
    "World",
    "batches",
    "epochs",
    "is_current",
    "join",
    "latest_checkpoint",
    "leave",
    "on_stop",
    "phase",
    "progress",
    "publish",
    "rescue_point",
    "round",
    "rounds",
    "should_stop",
]

_HOMES = {
    "DaemonUnreachableError": ("rdzv.current", "DaemonUnreachableError"),
    "is_current": ("rdzv.current", "is_current"),
    "join": ("rdzv.joining", "join"),
    "latest_checkpoint": ("rdzv.checkpoints.latest", "latest_checkpoint"),
    "leave": ("rdzv.stopping", "leave"),
    "on_stop": ("rdzv.stopping", "on_stop"),
    "should_stop": ("rdzv.stopping", "should_stop"),
    "NotAWorkerError": ("rdzv.worker", "NotAWorkerError"),
    "Round": ("rdzv.worker", "Round"),
    "RoundBroken": ("rdzv.inprocess.errors", "RoundBroken"),
    "World": ("rdzv.inprocess.rounds", "World"),
    "rounds": ("rdzv.inprocess.rounds", "rounds"),
    "State": ("rdzv.declared", "State"),
    "StateLostError": ("rdzv.worker", "StateLostError"),
    "PerRank": ("rdzv.state.declared_values", "PerRank"),
    "publish": ("rdzv.publishing", "publish"),
    "phase": ("rdzv.reporting", "phase"),
    "progress": ("rdzv.reporting", "progress"),
    "batches": ("rdzv.rescuing", "batches"),
    "epochs": ("rdzv.rescuing", "epochs"),
    "rescue_point": ("rdzv.rescuing", "rescue_point"),
    "RoundOverError": ("rdzv.store", "RoundOverError"),
    "StepSampler": ("rdzv.samples.sampler", "StepSampler"),
    "Store": ("rdzv.store", "Store"),
    "StoreError": ("rdzv.store", "StoreError"),
    "StoreLostError": ("rdzv.store", "StoreLostError"),
    "round": ("rdzv.worker", "current_round"),
}

# Here, because a script starts its data loaders before it first calls should_stop().
os.register_at_fork(after_in_child=_sigterm.after_fork)


def __getattr__(name: str) -> Any:
    if name == "__version__":
        import rendezvousd  # the daemon and the launcher are one distribution

        return rendezvousd.__version__
    if name not in _HOMES:
        raise AttributeError(f"module 'rdzv' has no attribute {name!r}")
    module, attribute = _HOMES[name]
    found = globals()[name] = getattr(importlib.import_module(module), attribute)  # the next use takes no time
    return found


def __dir__() -> list[str]:
    return sorted({*globals(), *_HOMES, "__version__"})
