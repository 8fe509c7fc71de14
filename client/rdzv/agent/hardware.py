"""What the readings of a node's GPUs and InfiniBand ports mean. Pure.

Only the present state makes a node unfit, and only if it is known. An Xid explains a failure, and never costs a seat.
Links and ports are compared with earlier readings, because healthy hosts have some that are always down.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from msgspec import Struct, field

# The built-in checks, and the site's own, as the protocol spells them.
GPU, NVLINK, INFINIBAND, MEMORY, COMMAND = "gpu", "nvlink", "infiniband", "memory", "command"

MEMORY_SLACK = 512 << 20  # bytes; as in nvidia-resiliency-ext
NAMES_MAX = 3  # GPUs or ports that one finding names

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
APPLICATION_XIDS = frozenset((13, 31, 43, 68))
# Consequences of other events, and notices. 45 follows every kill of a worker, sometimes thousands of times.
SILENT_XIDS = frozenset((45, 63, 92, 121, 154))


class GpuReading(Struct, frozen=True, kw_only=True):
    """One GPU of the job. None: NVML cannot report this value here."""

    name: str  # for people: "GPU 3 (GPU-6f1c2a9e)"
    trouble: str = ""  # why NVML cannot use it, if this shows a fault: "is lost"
    recovery_action: int | None = None
    remap_failed: bool | None = None
    remap_pending: bool | None = None
    ecc_errors: int | None = None  # uncorrected, since the driver was loaded
    links_up: frozenset[int] = frozenset()
    links_down: frozenset[int] = frozenset()
    used_bytes: int | None = None
    processes: int | None = None  # with a CUDA context
    domain: str = ""  # its NVLink clique


class Reading(Struct, frozen=True, kw_only=True):
    """The hardware of a node at one moment."""

    gpus: Mapping[int, GpuReading] = field(default_factory=dict)  # by their position in the job, as local ranks are
    xids: tuple[tuple[str, int], ...] = ()  # since the last reading, each with the name of its GPU
    ports: Mapping[str, bool] = field(default_factory=dict)  # whether each is active; not listed: unknown
    unknown: str = ""  # why something could not be read, if users should know


class Finding(Struct, frozen=True, kw_only=True):
    """Why a node is unfit."""

    check: str
    text: str


class Baseline(Struct, frozen=True, kw_only=True):
    """What earlier readings have shown."""

    links: frozenset[tuple[int, int]] = frozenset()  # GPUs and their NVLinks that were ever up
    ports: frozenset[str] = frozenset()  # that were ever active
    ecc_errors: Mapping[int, int] = field(default_factory=dict)  # in the last reading
    memory: Mapping[int, tuple[int, int]] = field(default_factory=dict)  # bytes and processes without our workers

    def after(self, reading: Reading, *, resets_memory: bool) -> Baseline:
        """Return the baseline with this reading. `resets_memory`: no memory in use belongs to this job."""
        gpus = reading.gpus.items()
        memory = {at: (it.used_bytes, it.processes or 0) for at, it in gpus if it.used_bytes is not None}
        return Baseline(
            links=self.links | {(at, link) for at, it in gpus for link in it.links_up},
            ports=self.ports | {name for name, is_active in reading.ports.items() if is_active},
            ecc_errors={**self.ecc_errors, **{at: it.ecc_errors for at, it in gpus if it.ecc_errors is not None}},
            memory=memory if resets_memory else self.memory,
        )


def findings(baseline: Baseline, reading: Reading) -> tuple[Finding, ...]:
    """Return what makes the node unfit, at most once for each check."""
    gpus = reading.gpus.items()
    down = {it.name: sorted(link for link in it.links_down if (at, link) in baseline.links) for at, it in gpus}
    texts = {
        GPU: [f"{it.name} {why}" for _, it in gpus if (why := _broken(it))],
        NVLINK: [f"{name} has lost NVLink {', '.join(map(str, links))}" for name, links in down.items() if links],
        INFINIBAND: [f"port {name} is down" for name in sorted(baseline.ports) if reading.ports.get(name) is False],
    }
    return tuple(Finding(check=check, text=listed(found)) for check, found in texts.items() if found)


def _broken(gpu: GpuReading) -> str:
    if gpu.trouble:
        return gpu.trouble
    if gpu.recovery_action in _NEEDS:
        return f"needs {_NEEDS[gpu.recovery_action]}"
    return "has failed to remap a row of its memory" if gpu.remap_failed else ""


def warnings(reading: Reading) -> Iterator[str]:
    """Yield what users should know of a node that can still train."""
    if reading.unknown:
        yield reading.unknown
    for gpu in reading.gpus.values():
        if gpu.recovery_action and gpu.recovery_action not in _NEEDS:
            yield f"the driver recommends recovery action {gpu.recovery_action} for {gpu.name}"
        if gpu.remap_pending:
            yield f"{gpu.name} remaps a row of its memory at its next reset"


def held_memory(baseline: Baseline, reading: Reading, survivors: frozenset[int]) -> Finding | None:
    """Return the memory that workers may have left in use. `survivors`: the local ranks whose processes live on."""
    texts = []
    for at, gpu in reading.gpus.items():
        if gpu.used_bytes is None or at not in baseline.memory or at in survivors:
            continue
        before, others = baseline.memory[at]
        # A survivor may use any GPU, and a program that was there before the job may have grown.
        is_explained = bool(gpu.processes) and (bool(survivors) or (gpu.processes or 0) <= others)
        if gpu.used_bytes > before + MEMORY_SLACK and not is_explained:
            texts.append(f"{gpu.name} still has {(gpu.used_bytes - before) >> 20} MiB in use")
    return Finding(check=MEMORY, text=listed(texts)) if texts else None


def events(baseline: Baseline, reading: Reading) -> tuple[str, bool]:
    """Return what has happened to the GPUs since the last reading, and whether it proves a fault of the hardware."""
    xids = [(name, xid) for name, xid in dict.fromkeys(reading.xids) if xid not in SILENT_XIDS]
    proofs = [f"{name} reported Xid {xid}, {HARDWARE_XIDS[xid]}" for name, xid in xids if xid in HARDWARE_XIDS]
    if not proofs:
        proofs = [
            f"{gpu.name} has new uncorrected ECC errors"
            for at, gpu in reading.gpus.items()
            if at in baseline.ecc_errors and (gpu.ecc_errors or 0) > baseline.ecc_errors[at]
        ]
    if proofs:
        return listed(proofs), True
    hint = ", usually a fault of the program"
    return listed(f"{name} reported Xid {xid}{hint if xid in APPLICATION_XIDS else ''}" for name, xid in xids), False


def domain(reading: Reading) -> str:
    """Return the NVLink domain of the node. Empty: it has none, or its GPUs are in several."""
    domains = {gpu.domain for gpu in reading.gpus.values() if gpu.domain}
    return domains.pop() if len(domains) == 1 else ""


def listed(texts: Iterable[str]) -> str:
    """Return the first few texts in one line."""
    found = list(texts)
    more = [f"{len(found) - NAMES_MAX} more like these"] if len(found) > NAMES_MAX else []
    return "; ".join([*found[:NAMES_MAX], *more])
