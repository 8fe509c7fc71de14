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

The map of this package. Only the names above, the programs and the callbacks are public.

Programs:

run.py         `rdzvrun`
ctl.py         `rdzvctl`
torchrun/      the backend for stock torchrun
torchx.py      the component for TorchX

In a worker:

api/           what scripts call
integrations/  the callbacks for the trainers of Transformers and Lightning
page/          the memory that a worker shares with its launcher

The core, which each job needs:

node/          runs in rdzvrun: one node with its workers
bare/          runs by path, with the standard library alone: keeper, spawner, zygote and store server
operator/      runs in rdzvctl
net/           addresses, connections, blocking calls
compat/        private names of torch and CPython

Optional parts. A job that uses none of them runs without these:

rescue/        all of `--rescue`
inprocess/     recovery inside the process: `rdzv.rounds()`
state/         what these two know of a training's state
declared.py    `rdzv.State`, by the name that pickles have

No module imports these:

worker.py, samples/  the places of classes in stored pickles
"""

from __future__ import annotations

import importlib
import os
from typing import TYPE_CHECKING, Any

from rdzv.page import sigterm as _sigterm

if TYPE_CHECKING:
    from rdzv.api.checkpoints.latest import latest_checkpoint
    from rdzv.api.current import DaemonUnreachableError, is_current
    from rdzv.api.publishing import publish
    from rdzv.api.reporting import phase, progress
    from rdzv.api.rescuing import batches, epochs, rescue_point
    from rdzv.api.samples.sampler import StepSampler
    from rdzv.api.stopping import leave, on_stop, should_stop
    from rdzv.api.store import RoundOverError, Store, StoreError, StoreLostError
    from rdzv.api.worker import NotAWorkerError, Round, StateLostError
    from rdzv.api.worker import current_round as round  # noqa: A004  # rdzv.round() reads best
    from rdzv.declared import State
    from rdzv.inprocess.errors import RoundBroken
    from rdzv.inprocess.joining import join
    from rdzv.inprocess.rounds import World, rounds
    from rdzv.state.declared_values import PerRank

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
    "DaemonUnreachableError": ("rdzv.api.current", "DaemonUnreachableError"),
    "is_current": ("rdzv.api.current", "is_current"),
    "join": ("rdzv.inprocess.joining", "join"),
    "latest_checkpoint": ("rdzv.api.checkpoints.latest", "latest_checkpoint"),
    "leave": ("rdzv.api.stopping", "leave"),
    "on_stop": ("rdzv.api.stopping", "on_stop"),
    "should_stop": ("rdzv.api.stopping", "should_stop"),
    "NotAWorkerError": ("rdzv.api.worker", "NotAWorkerError"),
    "Round": ("rdzv.api.worker", "Round"),
    "RoundBroken": ("rdzv.inprocess.errors", "RoundBroken"),
    "World": ("rdzv.inprocess.rounds", "World"),
    "rounds": ("rdzv.inprocess.rounds", "rounds"),
    "State": ("rdzv.declared", "State"),
    "StateLostError": ("rdzv.api.worker", "StateLostError"),
    "PerRank": ("rdzv.state.declared_values", "PerRank"),
    "publish": ("rdzv.api.publishing", "publish"),
    "phase": ("rdzv.api.reporting", "phase"),
    "progress": ("rdzv.api.reporting", "progress"),
    "batches": ("rdzv.api.rescuing", "batches"),
    "epochs": ("rdzv.api.rescuing", "epochs"),
    "rescue_point": ("rdzv.api.rescuing", "rescue_point"),
    "RoundOverError": ("rdzv.api.store", "RoundOverError"),
    "StepSampler": ("rdzv.api.samples.sampler", "StepSampler"),
    "Store": ("rdzv.api.store", "Store"),
    "StoreError": ("rdzv.api.store", "StoreError"),
    "StoreLostError": ("rdzv.api.store", "StoreLostError"),
    "round": ("rdzv.api.worker", "current_round"),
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
