"""Computes the time that a job on GPUs loses in 30 days under each launcher, with what its healthy steps pay."""

import collections
import itertools
import math
import statistics
from dataclasses import dataclass, replace
from typing import NamedTuple

from rdzv.rescue.stores.slots.pace import paying_interval_s
from rendezvousd.core.silence import OVERDUE_STEPS, WAIT_MAX_S
from tests.bench.month.schedule import UNEXPECTED, Kind

DAY_S = 86_400
MONTH_S = 30 * DAY_S
LLAMA_NODE_S = 2_048 * 54 * DAY_S  # in which the faults of UNEXPECTED have happened
SAMPLE_S = 60

# Measured by other benchmarks: the dearest driver of `rescue --only 'llama-healthy-*'`, and `shards --sharding fsdp2`.
SAVED_S = 0.064
UNSAVED_S = 0.0014
SNAPSHOT_STALL_S_PER_BYTE = 0.0053 / 747e6
CHECKPOINT_STALL_S_PER_BYTE = 0.668 / 747e6  # of dcp.async_save

# Nothing here has run on a GPU, so these are assumed.
REPEATED_STEPS = 2
CUDA_S = 20.0  # a new context, the model, and kernels from a warm cache
BYTES_PER_PARAMETER = 12
GPUS_PER_NODE = 8
STORAGE_BYTES_PER_S = 1e9  # for each node
SEND_BYTES_PER_S = 0.4e9  # half a core, which is less than 5 % of 100 Gbit/s
FETCH_BYTES_PER_S = 1.5e9
LAG_TRANSFERS = 1.5  # the mean age of a partner's whole copy
KEPT_CHECKPOINT_S = 3600.0  # the interval of the checkpoints that a job keeps beside --rescue

_LOSE_THE_MEMORY = {Kind.SILENT, Kind.DEAD}
_CHANGE_THE_HOST = _LOSE_THE_MEMORY | {Kind.UNFIT, Kind.FLAKY, Kind.PREEMPTION}


@dataclass(frozen=True, kw_only=True)
class Job:
    nodes: int
    parameters: float
    nccl_s: float  # to make the communicators
    preemptions_a_day: float = 0.0  # of each node
    saves_at_notice: bool = False  # the script does so by itself, also without --rescue
    step_s: float = 6.0

    @property
    def name(self):
        name = f"{self.nodes:,} {'spot' if self.preemptions_a_day else 'reliable'} nodes"
        return f"{name}, with a save at each notice" if self.saves_at_notice else name

    @property
    def node_bytes(self):
        return self.parameters * BYTES_PER_PARAMETER / self.nodes

    @property
    def rank_bytes(self):
        return self.node_bytes / GPUS_PER_NODE

    @property
    def storage_s(self):
        """The time to write or to read a checkpoint."""
        return self.node_bytes / STORAGE_BYTES_PER_S

    @property
    def checkpoint_stall_s(self):
        return self.rank_bytes * CHECKPOINT_STALL_S_PER_BYTE

    @property
    def faults(self):
        """The count of each kind in 30 days. A broken switch or cable outlasts each wait, so its host falls silent."""
        counts = {kind: count * self.nodes * MONTH_S / LLAMA_NODE_S for kind, count in UNEXPECTED.items()}
        counts[Kind.SILENT] += counts.pop(Kind.CUT)
        counts[Kind.PREEMPTION] = self.preemptions_a_day * self.nodes * MONTH_S / DAY_S
        return counts

    @property
    def between_faults_s(self):
        return MONTH_S / sum(self.faults.values())


_SMALL = Job(nodes=8, parameters=8e9, nccl_s=5.0)
JOBS = (
    _SMALL,
    Job(nodes=128, parameters=70e9, nccl_s=15.0),
    Job(nodes=2_048, parameters=405e9, nccl_s=45.0),
    replace(_SMALL, preemptions_a_day=1.0),
    replace(_SMALL, preemptions_a_day=1.0, saves_at_notice=True),
)


class Lost(NamedTuple):
    """Seconds in 30 days."""

    in_faults_s: float
    in_checkpoints_s: float
    in_steps_s: float = 0.0

    @property
    def total_s(self):
        return sum(self)


def measured_stalls(losses):
    """Return the mean seconds without a step, by kind. Faults that overlap are each billed the whole incident."""
    seconds = collections.defaultdict(list)
    for loss in losses:
        for kind in loss.kinds:
            seconds[kind].append(loss.stalled_s)
    return {kind: statistics.mean(values) for kind, values in seconds.items()}


def best_interval_s(job):
    """Return Young and Daly's interval of checkpoints. Each write must end before the next one."""
    between_losses_s = (replace(job, preemptions_a_day=0.0) if job.saves_at_notice else job).between_faults_s
    return max(math.sqrt(2 * job.checkpoint_stall_s * between_losses_s), job.storage_s, job.step_s)


def under_torchrun(job, stalls, interval_s=None):
    """`stalls`: a result of `measured_stalls`. The default `interval_s` of the checkpoints is the best one."""
    interval_s = interval_s or best_interval_s(job)

    def fault_s(kind):
        unsaved_s = 0.0 if kind is Kind.PREEMPTION and job.saves_at_notice else interval_s / 2
        repeated_s = unsaved_s + job.storage_s  # a checkpoint counts once it is written
        return stalls[kind] + _restarts(kind) * (CUDA_S + job.nccl_s + job.storage_s) + repeated_s

    return Lost(_in_faults_s(job, fault_s), _in_checkpoints_s(job, interval_s))


def under_rdzvrun(job, stalls, torchrun_stalls):
    """The job has the checkpoints of torchrun. It reports no steps, so only the timeout of its script ends a hang."""
    own = {Kind.SILENT: stalls[Kind.DEAD] + WAIT_MAX_S, Kind.HANG: torchrun_stalls[Kind.HANG]}
    return under_torchrun(job, stalls | own)


def under_rescue(job, stalls):
    """Each CPU second of the rescue in a worker counts as lost, although a GPU may compute meanwhile."""
    saved_s = SAVED_S + job.rank_bytes * SNAPSHOT_STALL_S_PER_BYTE
    unsaved_s = _mean_over_ages(job, lambda age_s: paying_interval_s(saved_s, age_s) / 2)
    saving_share = _mean_over_ages(job, lambda age_s: saved_s / max(job.step_s, paying_interval_s(saved_s, age_s)))

    def fault_s(kind):
        measured_s = stalls[Kind.DEAD if kind is Kind.SILENT else kind]  # the wait of the tiny job does not count
        return measured_s + rescue_adds_s(kind, job, unsaved_s)

    in_steps_s = MONTH_S * (saving_share + UNSAVED_S / job.step_s)
    return Lost(_in_faults_s(job, fault_s), _in_checkpoints_s(job, KEPT_CHECKPOINT_S), in_steps_s)


def rescue_adds_s(kind, job, unsaved_s):
    """Return what this job adds to the measured stall. `unsaved_s`: the mean time since its last saved step."""
    seconds = _restarts(kind) * (CUDA_S + job.nccl_s + REPEATED_STEPS * job.step_s)
    if kind is not Kind.PREEMPTION:  # a planned stop saves its own step
        seconds += unsaved_s
    if kind in _CHANGE_THE_HOST:
        seconds += job.node_bytes / FETCH_BYTES_PER_S
    if kind in _LOSE_THE_MEMORY:
        seconds += LAG_TRANSFERS * job.node_bytes / SEND_BYTES_PER_S
    if kind is Kind.SILENT:  # the job first waits for as long as the break will cost
        seconds += OVERDUE_STEPS * job.step_s + min(seconds, WAIT_MAX_S)
    return seconds


def _restarts(kind):
    return 2 if kind is Kind.FLAKY else 1


def _in_faults_s(job, fault_s):
    return sum(count * fault_s(kind) for kind, count in job.faults.items())


def _in_checkpoints_s(job, interval_s):
    return job.checkpoint_stall_s * MONTH_S / interval_s


def _mean_over_ages(job, value_at):
    """Return the mean over all moments of the month, for a function of the time since the last fault or the start."""
    between_faults_s = job.between_faults_s

    def share_older_than(age_s):
        return math.exp(-age_s / between_faults_s) * (1 - age_s / MONTH_S)

    spans = itertools.pairwise(range(0, MONTH_S + 1, SAMPLE_S))
    return sum(value_at(begin) * (share_older_than(begin) - share_older_than(end)) for begin, end in spans)
