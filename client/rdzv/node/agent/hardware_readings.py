"""What the launcher reads of a node's GPUs and InfiniBand ports. failures/hardware.py evaluates it."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field


class GpuReading(Struct, frozen=True, kw_only=True):
    """What NVML reports of one GPU of the job. A field is None if NVML cannot report it here."""

    name: str  # for people: "GPU 3 (GPU-6f1c2a9e)"
    trouble: str = ""  # why NVML cannot use it, if this shows a fault: "is lost"
    is_proof: bool = True  # False: the job may not use this GPU, or NVML itself may be at fault
    recovery_action: int | None = None
    remap_failed: bool | None = None
    remap_pending: bool | None = None
    ecc_errors: int | None = None  # uncorrected, since the driver was loaded
    links_up: frozenset[int] = frozenset()
    links_down: frozenset[int] = frozenset()
    used_bytes: int | None = None
    total_bytes: int = 0
    domain: str = ""  # its NVLink clique


class HardwareReading(Struct, frozen=True, kw_only=True):
    """The state of a node's GPUs and InfiniBand ports at one moment, with the Xid errors since the last reading."""

    gpus: Mapping[int, GpuReading] = field(default_factory=dict)  # by their position in the job, as local ranks are
    xids: tuple[tuple[str, int], ...] = ()  # since the last reading, each with the name of its GPU
    ports: Mapping[str, bool] = field(default_factory=dict)  # whether each is active; not listed: unknown
    unknown: str = ""  # why something could not be read, if users should know
