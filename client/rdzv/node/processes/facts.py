"""Commands to the supervisor, and the facts that it reports."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeAlias


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerCommand:
    """One worker to start. It gets the working directory and umask of the launcher."""

    local_rank: int
    fork: bool = False  # by the zygote, if there is one: argv is PYTHON [-u] SCRIPT ... or PYTHON [-u] -m MODULE ...
    argv: tuple[str, ...]  # argv[0] without a slash is searched in the PATH of `env`
    env: Mapping[str, str]  # the whole environment
    cpus: tuple[int, ...] = ()  # it may use only these; empty: all that this process may use
    hooks: tuple[str, ...] = ()  # see rdzv.bare.hooks; argv is as for `fork`
    # What it has started may go on after its success: "programs", or "all" with its forks. Empty: nothing
    outlived_by: str = ""
    stdin: int = 0
    stdout: int = 1
    stderr: int = 2
    pass_fds: tuple[int, ...] = ()  # become descriptors 3, 4, ...


@dataclass(frozen=True, slots=True, kw_only=True)
class ZygotePlan:
    """How to start a zygote."""

    worker_argv: tuple[str, ...]  # of any worker: the zygote runs its Python and finds the same modules
    env: Mapping[str, str]  # the workers' environment, without variables of the round or the rank
    modules: tuple[str, ...]  # to import; no worker is forked without the first, which is usually "torch"
    later: tuple[str, ...] = ()  # also import these, during the first round that lasts ...
    later_s: float = 20.0  # ... this many seconds, because its start must not be slowed down
    learns: bool = False  # also import what the workers import, ...
    calm_s: float = 2.0  # ... when they have imported nothing new for this long, ...
    stagger_s: float = 0.0  # ... and this much later, because all nodes may read from one file server
    has_free_cpu: bool = False  # beside the workers; then a framework is learned at once, from the script's source
    worth_s: float = 0.05  # learn a second time only if the new imports take a worker this long
    learn_limit_s: float = 300.0  # leave out a learned module whose import takes longer
    vouched: tuple[str, ...] = ()  # packages to learn besides the tested ones
    falls_back: bool = False  # see Supervisor.fall_back
    varies: tuple[str, ...] = ()  # variables that differ between workers or rounds
    reports: bool = False  # WorkerImports and Learning
    reserves: int = 0  # processes to fork in advance, for new workers of later rounds, ...
    reserves_s: float = 1.0  # ... this long after a worker has started, because its round needs the processors first
    learned_reserves: int = 0  # their number for a zygote with learned modules, whose forks take longer
    slow_s: float = 30.0  # report a module whose import delays workers for this many seconds
    too_slow_s: float = 120.0  # skip it after this many seconds, except for torch, which workers need in any case


@dataclass(frozen=True, slots=True, kw_only=True)
class ForkedLife:
    """The life of a worker that a zygote has forked."""

    generation: int  # numbers the zygotes with learned modules; 0: it had none
    ran_s: float  # without the time of its imports
    is_misfit: bool  # it ended itself, because a learned module did not fit its script
    is_late: bool = False  # it ended itself, because a setting of its script came too late for the preloaded modules
    error: str = ""  # the first line of its uncaught exception


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerExited:
    """A worker has ended, by itself or after a stop."""

    round_uid: str
    local_rank: int
    exit_code: int  # 0 if a signal ended it
    signal: int  # the signal that ended it, or 0
    at: float  # when this was noticed, by the loop's clock
    pid: int = 0
    life: ForkedLife | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class HelperEnded:
    """A helper has ended without an order, or could not be started by `begin_helper` (exit code 127)."""

    name: str
    exit_code: int
    signal: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SpawnerEnded:
    """The spawner died, and all workers and helpers with it. Their own facts follow. The next `spawn` or `start_helper`
    starts a new spawner."""

    text: str
    by_lease: bool = False  # the keeper has killed them at the end of the worker lease


@dataclass(frozen=True, slots=True, kw_only=True)
class ZygoteEnded:
    """There is no zygote now. New workers are started by exec; running ones are not affected."""

    text: str
    missing: bool  # torch is not installed, which is no error


@dataclass(frozen=True, slots=True, kw_only=True)
class LeftBehind:
    """Workers have ended, and a stop waits for processes that they started."""

    names: tuple[str, ...]  # of the first few, with their pids
    kill_s: float  # until they are killed


@dataclass(frozen=True, slots=True, kw_only=True)
class PreloadRefused:
    """A module could not be preloaded. The zygote continues without it."""

    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class SlowImport:
    """Workers wait for the zygote, which is importing a module."""

    name: str
    after_s: float  # seconds that they have waited
    left_s: float | None  # seconds until the module is skipped; None: never


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerImported:
    """A forked worker that is starting has imported more."""

    round_uid: str
    began_at: float  # of its script, by the loop's clock
    seconds: float  # of all its imports so far


@dataclass(frozen=True, slots=True, kw_only=True)
class Learning:
    """How far the zygote has learned the script's imports."""

    state: str  # "waiting", "learning", "learned", "off", or "ended, because ..."
    not_preloaded: tuple[tuple[str, str, float, bool], ...] = ()  # package, reason, seconds, is only untested


ProcessFact: TypeAlias = (
    WorkerImported
    | Learning
    | WorkerExited
    | HelperEnded
    | SpawnerEnded
    | ZygoteEnded
    | PreloadRefused
    | SlowImport
    | LeftBehind
)


class WorkerSpawnError(Exception):
    """A worker could not be started, so no worker of its round is alive. `text` is for users."""

    def __init__(self, local_rank: int, text: str) -> None:
        super().__init__(f"local rank {local_rank}: {text}")
        self.local_rank = local_rank
        self.text = text


@dataclass(frozen=True, slots=True, kw_only=True)
class Helper:
    name: str
    pid: int
