"""What each kind of failure will cost a job, before any of its transfers is measured. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass

from rdzv.rescue.storage.core.copying import storage_outlives_host
from rdzv.rescue.storage.core.retention import SPARED_CHECKPOINTS, Medium
from rdzv.rescue.worker.stores.slots import pace
from rendezvousd.common.durations import age_text
from rendezvousd.common.text import size_text

LARGE_BYTES = 10**9  # a smaller state gets no line
WRITE_BYTES_A_S = 2e9  # assumed of a node's disk, of its uploads, and of a shared folder as a whole
SEND_BYTES_A_S = 250e6  # assumed of the way to a partner
FILES = 3  # snapshots in a folder: the last two, and the one that is being written
FOREIGN_COPIES = 2  # that a partner keeps
CHECKPOINT = "the steps since the script's checkpoint"


@dataclass(frozen=True, kw_only=True)
class Setup:
    state_bytes: int  # without replicas
    rank_bytes: int
    workers: int  # of a node
    nodes: int
    medium: Medium
    disk_bytes: float = math.inf
    slots: int = 0  # 0: a survivor writes the state at a failure
    steps: int = 2  # see `Plan.promised_steps`
    puts_off_writes: bool = False  # see `pace.puts_off_writes`
    is_local: bool = False
    is_on_two_hosts: bool = False
    has_partner: bool = False
    interval_s: float | None = None  # these two are the options; None: auto
    write_interval_s: float | None = None

    @property
    def node_bytes(self) -> int:
        return self.workers * self.rank_bytes

    @property
    def folder_bytes(self) -> int:
        return min(self.node_bytes, self.state_bytes) if self.is_local else self.state_bytes

    @property
    def write_s(self) -> float:
        return (self.node_bytes if self.medium is Medium.BUCKET else self.folder_bytes) / WRITE_BYTES_A_S

    @property
    def gap_s(self) -> float:
        """The longest wait of a write or a transfer for a saved step, apart from the automatic interval."""
        return self.interval_s or 0.0

    @property
    def sends(self) -> bool:
        """Whether the partners keep their copies in memory."""
        return self.has_partner and not self.is_on_two_hosts and self.slots >= pace.SLOTS_WITH_PARTNER

    @property
    def relays(self) -> bool:
        """Whether they keep them on their disks."""
        return self.has_partner and not self.sends and self.is_local and self.medium is Medium.DISK


def written_lag_s(setup: Setup) -> float:
    """Return the greatest age of the step in storage."""
    took_s = setup.write_s
    rest_s = setup.write_interval_s
    if rest_s is None:
        share = setup.folder_bytes / setup.disk_bytes
        rest_s = pace.rest_s(took_s, setup.nodes, disk_share=share, is_relayed=setup.relays)
    return max(rest_s, took_s) + took_s + setup.gap_s


def all_hosts_s(setup: Setup) -> float | None:
    """Return the most that the loss of all hosts costs. None: the job goes back to the script's checkpoint."""
    is_stored = setup.slots and storage_outlives_host(setup.medium, is_local=setup.is_local, nodes=setup.nodes)
    return written_lag_s(setup) if is_stored and not setup.puts_off_writes else None


def host_s(setup: Setup) -> float | None:
    """The same for one dead host. 0: as much as a dead worker."""
    send_s = setup.node_bytes / SEND_BYTES_A_S
    if setup.is_on_two_hosts:
        return 0.0
    if setup.sends:
        return min(2 * send_s + setup.gap_s, all_hosts_s(setup) or math.inf)
    if setup.relays:
        return max(written_lag_s(setup), send_s + setup.gap_s) + send_s
    return all_hosts_s(setup)


def line(setup: Setup) -> str:
    return (
        f"with {size_text(setup.state_bytes)} of state, a dead worker will cost {_of_worker(setup)}; a dead host "
        f"{_loss(host_s(setup))}; the loss of all hosts {_loss(all_hosts_s(setup))}. {_advice(setup)}"
        f"{_when_healthy(setup)}"
    )


def needs(setup: Setup) -> str:
    """Return a line with the memory and the disk for this cover."""
    copies = setup.slots + (FOREIGN_COPIES if setup.sends else 0)
    free_bytes = int(copies * setup.node_bytes / pace.MEMORY_SHARE)
    memory = f"{size_text(free_bytes)} of free memory on each node" if copies else "no memory"
    place = "on each node's disk" if setup.is_local else "in the rescue's folder"
    place = "in the bucket" if setup.medium is Medium.BUCKET else f"{place}, with room for checkpoints"
    return f"this cover needs {memory}, and {size_text(stored_bytes(setup))} {place}"


def place_line(setup: Setup, place: str) -> str:
    """Return a line with the place and the size of the snapshots, which may count against a quota."""
    each = " on each node" if setup.is_local and setup.medium is not Medium.BUCKET else ""
    return f"snapshots will take up to {size_text(file_bytes(setup))} in {place}{each} (--rescue-dir)"


def file_bytes(setup: Setup) -> int:
    if setup.medium is Medium.BUCKET:
        return FILES * setup.state_bytes
    files = (FILES if setup.slots else 1) + (FOREIGN_COPIES if setup.relays else 0)
    return files * setup.folder_bytes


def stored_bytes(setup: Setup) -> int:
    """Return `file_bytes` with the room for the script's checkpoints."""
    return file_bytes(setup) + (0 if setup.medium is Medium.BUCKET else SPARED_CHECKPOINTS * setup.folder_bytes)


def _of_worker(setup: Setup) -> str:
    if not setup.slots and setup.nodes * setup.workers == 1:
        return CHECKPOINT
    more = []
    if 0 < setup.slots < pace.SLOTS:
        more.append(f"{age_text(max(1, setup.write_s))} more during a write")
    if setup.slots == 1:
        more.append(f"{age_text(written_lag_s(setup))} during a copy")
    usual = age_text(setup.interval_s) if setup.interval_s else f"{setup.steps} steps"
    return f"up to {usual} ({', '.join(more)})" if more else f"up to {usual}"


def _when_healthy(setup: Setup) -> str:
    if setup.interval_s is not None or _of_worker(setup) == CHECKPOINT:
        return ""
    longest_s = min(pace.INTERVAL_MAX_S, setup.write_interval_s or math.inf)
    return f". After healthy days, a failure costs up to {age_text(max(1, longest_s))} more"


def _loss(seconds: float | None) -> str:
    if seconds is None:
        return CHECKPOINT
    return f"an estimated {age_text(max(1, seconds))}" if seconds else "the same"


def _advice(setup: Setup) -> str:
    if all_hosts_s(setup) is not None:
        return "A shorter --rescue-write-interval would lower that"
    places = "A bucket or a network folder" if setup.slots and not setup.puts_off_writes else "A bucket"
    return f"{places} as --rescue-dir would lower that"
