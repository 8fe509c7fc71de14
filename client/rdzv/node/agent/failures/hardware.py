"""What the readings of a node's GPUs and InfiniBand ports mean. Pure.

Only a proven fault of a GPU that the job uses makes a node unfit. Other findings make it degraded: it keeps its seat
unless a spare can take it. An Xid explains a failure, and never costs a seat.
Links and ports are compared with earlier readings, because healthy hosts have some that are always down.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping

from msgspec import Struct, field

from rdzv.node.agent.hardware_readings import GpuReading, HardwareReading
from rendezvousd.common.model import Finding
from rendezvousd.common.text import first_few

# The built-in check that can make a node unfit, and the site's own, as the protocol spells them.
GPU, COMMAND = "gpu", "command"

# The share of a GPU's memory that may stay in use without a remark. Where GPUs are NUMA nodes, as on GH200 and GB200,
# the kernel keeps pages there after a process has ended (nvmlDeviceGetMemoryInfo in nvml.h).
MEMORY_SLACK = 0.1

# NVML's nvmlDeviceGpuRecoveryAction_t. Other values, like "drain peer traffic", are only warnings.
_NEEDS = {1: "a reset", 2: "a reboot", 4: "a reset", 6: "a reset of its bus", 7: "a reboot"}
# From NVIDIA's Xid catalog: faults of the hardware or the driver, and those for which it asks for a reset.
HARDWARE_XIDS = {
    48: "double-bit ECC error",
    64: "row remapping failed",
    74: "NVLink error",
    79: "fell off the bus",
    94: "contained ECC error",
    95: "uncontained ECC error",
    119: "firmware timeout",
    120: "firmware error",
    140: "unrecovered ECC error",
    **dict.fromkeys((46, 62, 110, 136, 143, 155, 156, 158), "needs a reset"),
}
# A sub-code, which NVML does not report, decides whether one of 144 to 150 is fatal. A program can cause 109.
LIKELY_XIDS = {109: "context switch timeout", **dict.fromkeys(range(144, 151), "NVLink error")}
APPLICATION_XIDS = frozenset((13, 31, 43, 68))
# Consequences of other events, and notices. 45 follows every kill of a worker, sometimes thousands of times.
SILENT_XIDS = frozenset((45, 63, 92, 121, 154))
_GPU_ERROR = re.compile(r"(?:CUDA|NCCL) error(?!: out of memory)|AcceleratorError|CU(?:BLAS|DNN)_STATUS_")


class Baseline(Struct, frozen=True, kw_only=True):
    """What earlier readings of the hardware have shown: links and ports that were up, ECC errors, and memory in use. A
    new reading is compared with it."""

    links: frozenset[tuple[int, int]] = frozenset()  # GPUs and their NVLinks that were ever up
    ports: frozenset[str] = frozenset()  # that were ever active
    ecc_errors: Mapping[int, int] = field(default_factory=dict)  # in the last reading
    memory: Mapping[int, int] = field(default_factory=dict)  # bytes in use before the first round

    def after(self, reading: HardwareReading, *, resets_memory: bool) -> Baseline:
        """Return the baseline updated with `reading`. `resets_memory`: the job has had no workers here yet, so the GPU
        memory now in use becomes the level to compare with."""
        gpus = reading.gpus.items()
        memory = {at: it.used_bytes for at, it in gpus if it.used_bytes is not None}
        return Baseline(
            links=self.links | {(at, link) for at, it in gpus for link in it.links_up},
            ports=self.ports | {name for name, is_active in reading.ports.items() if is_active},
            ecc_errors={**self.ecc_errors, **{at: it.ecc_errors for at, it in gpus if it.ecc_errors is not None}},
            memory=memory if resets_memory else self.memory,
        )


class RoundFailures(Struct, frozen=True, kw_only=True):
    """Whether a worker of this node has failed by itself in the last round, and whether its script was at fault. It
    decides whether a hardware event counts as the cause."""

    by_itself: bool = False
    by_its_script: bool = False  # with an exception that is no error of CUDA or NCCL


def failed(texts: Iterable[str]) -> RoundFailures:
    """Return whether workers have failed by themselves, and whether all of them did with an exception that is no GPU
    error. `texts`: the errors of the failures that are not secondary."""
    own = ["Traceback (most recent call last)" in text and not _GPU_ERROR.search(text) for text in texts]
    return RoundFailures(by_itself=bool(own), by_its_script=bool(own) and all(own))


def findings(reading: HardwareReading) -> tuple[Finding, ...]:
    """Return the proven faults of the job's GPUs in `reading`, such as a lost GPU or one that needs a reset. They make
    the node unfit for a seat."""
    texts = [f"{it.name} {why}" for it in reading.gpus.values() if it.is_proof and (why := _broken(it))]
    return (Finding(check=GPU, text=listed(texts)),) if texts else ()


def doubts(baseline: Baseline, reading: HardwareReading) -> tuple[str, ...]:
    """Return a text for each problem that makes the node degraded but not unfit: a GPU fault without proof, or an
    NVLink or port that was up before and is down now. NCCL may do without those."""
    gpus = reading.gpus.items()
    down = {it.name: sorted(link for link in it.links_down if (at, link) in baseline.links) for at, it in gpus}
    return (
        *(f"{it.name} {why}" for _, it in gpus if not it.is_proof and (why := _broken(it))),
        *(f"{name} has lost NVLink {', '.join(map(str, links))}" for name, links in down.items() if links),
        *(f"port {name} is down" for name in sorted(baseline.ports) if reading.ports.get(name) is False),
    )


def _broken(gpu: GpuReading) -> str:
    if gpu.trouble:
        return gpu.trouble
    if gpu.recovery_action in _NEEDS:
        return f"needs {_NEEDS[gpu.recovery_action]}"
    return "has failed to remap a row of its memory" if gpu.remap_failed else ""


def warnings(reading: HardwareReading) -> Iterator[str]:
    """Yield a text for each finding in `reading` that does not keep the node from training, such as a memory row that
    waits to be remapped."""
    if reading.unknown:
        yield reading.unknown
    for gpu in reading.gpus.values():
        if gpu.recovery_action and gpu.recovery_action not in _NEEDS:
            yield f"the driver recommends recovery action {gpu.recovery_action} for {gpu.name}"
        if gpu.remap_pending:
            yield f"{gpu.name} remaps a row of its memory at its next reset"


def held_memory(baseline: Baseline, reading: HardwareReading) -> dict[str, int]:
    """Return by GPU name how many more bytes are in use than before the first round, for each GPU on which that exceeds
    MEMORY_SLACK of its memory."""
    gpus = ((it, baseline.memory[at]) for at, it in reading.gpus.items() if at in baseline.memory)
    more = ((it, (it.used_bytes or 0) - before) for it, before in gpus)
    return {it.name: size for it, size in more if size > MEMORY_SLACK * it.total_bytes}


def events(
    baseline: Baseline, reading: HardwareReading, new_doubts: Iterable[str], how: RoundFailures
) -> tuple[str, bool]:
    """Return a text about the Xids, ECC errors and lost links since the last reading, and whether they explain why the
    round has failed. An event that may be harmless does not explain a failure that has another explanation in `how`."""
    xids = [(name, xid) for name, xid in dict.fromkeys(reading.xids) if xid not in SILENT_XIDS]
    unsure = {it.name for it in reading.gpus.values() if not it.is_proof}
    known = {**HARDWARE_XIDS, **LIKELY_XIDS}
    faults = [
        (f"{name} reported Xid {xid}, {known[xid]}", xid in HARDWARE_XIDS and name not in unsure)
        for name, xid in xids
        if xid in known
    ]
    if not any(is_proof for _, is_proof in faults):
        faults += [
            (f"{gpu.name} has new uncorrected ECC errors", gpu.is_proof)
            for at, gpu in reading.gpus.items()
            if at in baseline.ecc_errors and (gpu.ecc_errors or 0) > baseline.ecc_errors[at]
        ]
    if proofs := [text for text, is_proof in faults if is_proof or not how.by_its_script]:
        return listed(proofs), True
    links = list(new_doubts)
    if links and not how.by_itself:
        return listed(links), True
    hint = ", usually a fault of the program"
    others = (f"{name} reported Xid {xid}{hint if xid in APPLICATION_XIDS else ''}" for name, xid in xids)
    return listed(others), False


def domain(reading: HardwareReading) -> str:
    """Return the NVLink domain of the node. Empty: it has none, or its GPUs are in several."""
    domains = {gpu.domain for gpu in reading.gpus.values() if gpu.domain}
    return domains.pop() if len(domains) == 1 else ""


def listed(texts: Iterable[str]) -> str:
    """Join the first few `texts` with semicolons, and say how many more there are."""
    return "; ".join(first_few(list(texts), "like these"))
