"""Computes the time that a job on GPUs loses in 30 days under each launcher, with what its healthy steps pay.

The constants below are assumptions, and so are these:

- Faults come at Llama 3's rate for each node. A broken link outlasts each wait. Each launcher has a new host at once.
- A restart takes what the same kind of fault took in the month, without the repeated steps. A longer set-up would cost
  all launchers the same.
- torchrun and plain rdzvrun save at Young and Daly's interval, which is their best. Plain rdzvrun waits for a silent
  host, and the script's timeout ends a hang.
- Under `--rescue`, each step pays the CPU time of the dearest driver in full, although a GPU may compute meanwhile.
  Pinning runs beside the steps, and is counted in full too.
- A rescue repeats one step, and after a fault also half an interval. A lost host also costs the lag of transfers, and a
  silent one is first waited for.
- Each resume succeeds, and each notice leaves time for its step. The vote among the ranks is not counted.
- A node has a free core, so background writes, transfers and watchers slow no step.
"""

import collections
import functools
import itertools
import math
import random
import statistics
from dataclasses import dataclass, replace
from typing import NamedTuple

from rdzv.rescue.worker.stores.slots.faults import FaultHistory
from rdzv.rescue.worker.stores.slots.pace import PROBATION_S, SLOTS, paying_interval_s
from rendezvousd.core.failures.silence_wait import OVERDUE_STEPS, WAIT_MAX_S
from tests.bench.month import measured
from tests.bench.month.schedule import UNEXPECTED, Kind

DAY_S = 86_400
MONTH_S = 30 * DAY_S
LLAMA_NODE_S = 2_048 * 54 * DAY_S  # in which the faults of UNEXPECTED have happened
MONTHS = 100  # that are drawn
AGE_RATIO = 1.05  # between two samples of a healthy stretch

# Nothing here has run on a GPU, so these are assumed.
UNSAVED_STEPS_MIN = 1.5  # at a fault: the step under way, and one whose copy is not whole
CUDA_S = 20.0  # a new context, the model, and kernels from a warm cache
BYTES_PER_PARAMETER = 12
GPUS_PER_NODE = 8
STORAGE_BYTES_PER_S = 1e9  # for each node
SEND_BYTES_PER_S = 0.4e9  # half a core, which is less than 5 % of 100 Gbit/s
FETCH_BYTES_PER_S = 1.5e9
RESTORE_BYTES_PER_S = 5e9  # for each rank
PINNING_S_PER_BYTE = 0.55e-9  # amid the reported 0.1 to 1 s for each GB. A node's ranks take turns
KEPT_CHECKPOINT_S = 3600.0  # the interval of the checkpoints that a job keeps beside --rescue

_LOSE_THE_MEMORY = {Kind.SILENT, Kind.DEAD}
_CHANGE_THE_HOST = _LOSE_THE_MEMORY | {Kind.UNFIT, Kind.FLAKY, Kind.PREEMPTION}


class Script(NamedTuple):
    """How a script saves its checkpoints, and when it gives up on a collective."""

    stall_s_per_byte: float = 0.0
    blocking_s: float = 0.0  # of each save and each load
    steps_between: int = 0  # 0: the best interval
    timeout_s: float = measured.TIMEOUT_S


TUNED = Script(stall_s_per_byte=measured.CHECKPOINT_STALL_S_PER_BYTE)
TRAINER = Script(blocking_s=30.0, steps_between=500, timeout_s=1800.0)
# torch's DefaultStager copies beside the step as we do, so it gets the cost of our saved step.
OVERLAPPED = Script(stall_s_per_byte=measured.SNAPSHOT_STALL_S_PER_BYTE, blocking_s=measured.SAVED_S)


@dataclass(frozen=True, kw_only=True)
class Job:
    nodes: int
    parameters: float
    nccl_s: float  # to make the communicators
    preemptions_a_day: float = 0.0  # of each node
    saves_at_notice: bool = False  # the script does so by itself, also without --rescue
    step_s: float = 6.0
    script: Script = TUNED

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
        return max(self.script.blocking_s, self.node_bytes / STORAGE_BYTES_PER_S)

    @property
    def checkpoint_stall_s(self):
        return self.script.blocking_s + self.rank_bytes * self.script.stall_s_per_byte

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

    @property
    def between_losses_s(self):
        """The same without the notices."""
        return replace(self, preemptions_a_day=0.0).between_faults_s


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
    between_losses_s = job.between_losses_s if job.saves_at_notice else job.between_faults_s
    return max(math.sqrt(2 * job.checkpoint_stall_s * between_losses_s), job.storage_s, job.step_s)


def under_torchrun(job, stalls, interval_s=None):
    """`stalls`: a result of `measured_stalls`. The default `interval_s` of the checkpoints is that of the script."""
    interval_s = interval_s or job.script.steps_between * job.step_s or best_interval_s(job)

    def fault_s(kind):
        unsaved_s = 0.0 if kind is Kind.PREEMPTION and job.saves_at_notice else interval_s / 2
        repeated_s = unsaved_s + job.storage_s  # a checkpoint counts once it is written
        waited_s = job.script.timeout_s - measured.TIMEOUT_S if kind is Kind.HANG else 0.0
        return stalls[kind] + waited_s + _restarts(kind) * (CUDA_S + job.nccl_s + job.storage_s) + repeated_s

    return Lost(_in_faults_s(job, fault_s), _in_checkpoints_s(job, interval_s))


def under_rdzvrun(job, stalls, torchrun_stalls):
    """The job has the checkpoints of torchrun. It reports no steps, so only the timeout of its script ends a hang."""
    own = {Kind.SILENT: stalls[Kind.DEAD] + WAIT_MAX_S, Kind.HANG: torchrun_stalls[Kind.HANG]}
    return under_torchrun(job, stalls | own)


def under_rescue(job, stalls):
    """Each CPU second of the rescue in a step counts as lost, although a GPU may compute meanwhile."""
    saved_s = measured.SAVED_S + job.rank_bytes * measured.SNAPSHOT_STALL_S_PER_BYTE
    gaps = collections.Counter()  # the share of the month with each number of steps between two saves
    for between_s, share in _times_between_faults(job.between_losses_s).items():
        gaps[max(1, int(paying_interval_s(saved_s, between_s) / job.step_s))] += share

    def fault_s(kind):
        measured_s = stalls[Kind.DEAD if kind is Kind.SILENT else kind]  # the wait of the tiny job does not count
        return measured_s + sum(share * rescue_adds_s(kind, job, gap) for gap, share in gaps.items())

    step_s = measured.UNSAVED_S + sum(share * saved_s / gap for gap, share in gaps.items())
    kept_s = job.script.steps_between * job.step_s or KEPT_CHECKPOINT_S
    return Lost(_in_faults_s(job, fault_s), _in_checkpoints_s(job, kept_s), MONTH_S * step_s / job.step_s)


def rescue_adds_s(kind, job, gap):
    """Return what this job adds to the measured stall, if it saves one step in `gap`."""
    set_up_s = _restarts(kind) * (CUDA_S + job.nccl_s)
    pinning_s = SLOTS * job.node_bytes * PINNING_S_PER_BYTE
    restore_s = job.rank_bytes / RESTORE_BYTES_PER_S + job.step_s  # a trainer replays its saved step
    seconds = set_up_s + _restarts(kind) * (restore_s + pinning_s)
    if kind is not Kind.PREEMPTION:  # a planned stop saves its own step
        seconds += max(gap / 2, UNSAVED_STEPS_MIN) * job.step_s
    if kind in _CHANGE_THE_HOST:  # beside the set-up. A host that lives hands its shards over first
        fetch_s = job.node_bytes / FETCH_BYTES_PER_S
        transfers = 1 if kind in _LOSE_THE_MEMORY else 2
        seconds += max(0, transfers * fetch_s - set_up_s)
    if kind in _LOSE_THE_MEMORY:  # a transfer begins only at a saved step
        send_s = job.node_bytes / SEND_BYTES_PER_S
        gap_s = gap * job.step_s
        seconds += send_s + (math.ceil((send_s + job.step_s) / gap_s) - 1) * gap_s / 2
    if kind is Kind.SILENT:  # the job first waits for as long as the break will cost
        seconds += OVERDUE_STEPS * job.step_s + min(seconds, WAIT_MAX_S)
    return seconds


def _restarts(kind):
    return 2 if kind is Kind.FLAKY else 1


def _in_faults_s(job, fault_s):
    return sum(count * fault_s(kind) for kind, count in job.faults.items())


def _in_checkpoints_s(job, interval_s):
    return job.checkpoint_stall_s * MONTH_S / interval_s


@functools.cache
def _times_between_faults(mean_s):
    """Return the share of the month for each time that the interval is based on, in months with random faults."""
    chance = random.Random(1)
    shares = collections.Counter()
    for _ in range(MONTHS):
        history = FaultHistory()
        left_s = MONTH_S
        while left_s > 0:
            healthy_s = min(left_s, chance.expovariate(1 / mean_s))
            left_s -= healthy_s
            for begin_s, end_s in itertools.pairwise(_ages(healthy_s)):
                shares[round(max(begin_s, history.usual_s), -1)] += (end_s - begin_s) / MONTH_S / MONTHS
            history = history.after(healthy_s, is_stop=False).resumed()
    return shares


def _ages(healthy_s):
    yield 0
    age_s = PROBATION_S
    while age_s < healthy_s:
        yield age_s
        age_s *= AGE_RATIO
    yield healthy_s
