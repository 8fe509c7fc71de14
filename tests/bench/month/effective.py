"""Computes the effective time of large jobs, from the measured cost of each kind of fault and from assumptions."""

import collections
import statistics
from dataclasses import dataclass

from rendezvousd.core.silence import OVERDUE_STEPS, WAIT_MAX_S
from tests.bench.month.schedule import UNEXPECTED, Kind

FAULTS_PER_GPU_S = sum(UNEXPECTED.values()) / (16_384 * 54 * 86_400)  # Llama 3

# Nothing here has run on a GPU, so these are assumed.
STEP_S = 6.0
REPEATED_STEPS = 2
CUDA_S = 20.0  # a new context, the model, and kernels from a warm cache
BYTES_PER_PARAMETER = 12
GPUS_PER_NODE = 8
SEND_BYTES_PER_S = 0.4e9  # half a core, which is less than 5 % of 100 Gbit/s
FETCH_BYTES_PER_S = 1.5e9
LAG_TRANSFERS = 1.5  # the mean age of a partner's whole copy
HEALTHY_SHARE = 0.005  # 31 ms in a step, as for Llama's structure. The copies overlap the step

_FALL_SILENT = {Kind.SILENT, Kind.CUT}  # a broken switch or cable is assumed to outlast the wait
_LOSE_THE_MEMORY = _FALL_SILENT | {Kind.DEAD}
_CHANGE_THE_HOST = _LOSE_THE_MEMORY | {Kind.UNFIT, Kind.FLAKY}


@dataclass(frozen=True)
class Size:
    gpus: int
    parameters: float
    nccl_s: float  # to make the communicators

    @property
    def node_bytes(self):
        return self.parameters * BYTES_PER_PARAMETER * GPUS_PER_NODE / self.gpus

    @property
    def between_faults_s(self):
        return 1 / (FAULTS_PER_GPU_S * self.gpus)


SIZES = (Size(64, 8e9, 5.0), Size(1_024, 70e9, 15.0), Size(16_384, 405e9, 45.0))


def measured_costs(losses):
    """Return the mean seconds of each kind, with the waits. Faults that overlap are each billed the whole incident."""
    seconds = collections.defaultdict(list)
    for loss in losses:
        for kind in loss.kinds:
            seconds[kind].append(loss.lost_s + loss.wait_s)
    return {kind: statistics.mean(values) for kind, values in seconds.items()}


def mean_of_faults(cost_of):
    return sum(count * cost_of(kind) for kind, count in UNEXPECTED.items()) / sum(UNEXPECTED.values())


def assumed_s(kind, size):
    """Return what a job of this size adds to the measured cost."""
    restart_s = CUDA_S + size.nccl_s + REPEATED_STEPS * STEP_S
    seconds = restart_s * (2 if kind is Kind.FLAKY else 1)
    if kind in _CHANGE_THE_HOST:
        seconds += size.node_bytes / FETCH_BYTES_PER_S
    if kind in _LOSE_THE_MEMORY:
        seconds += LAG_TRANSFERS * size.node_bytes / SEND_BYTES_PER_S
    if kind in _FALL_SILENT:  # the job first waits for as long as the break will cost
        seconds += OVERDUE_STEPS * STEP_S + min(seconds, WAIT_MAX_S)
    return seconds


def fault_s(costs, size):
    return mean_of_faults(lambda kind: costs[kind] + assumed_s(kind, size))


def share(costs, size):
    """Return the share of the time in which the job makes steps that it keeps."""
    return 1 - fault_s(costs, size) / size.between_faults_s
