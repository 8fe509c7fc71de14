"""Recognise failures whose own text does not name their reason or their cure. Pure."""

from __future__ import annotations

import re
import signal

from rdzv.node.agent.facts import Alerted, WorkerEnded
from rendezvousd.common.host_memory import host_memory
from rendezvousd.common.model import LIBRARIES
from rendezvousd.common.text import headline
from rendezvousd.common.vitals import CHECKPOINT, LOADER, SHARED_MEMORY

SMALL_SHM_BYTES = 1 << 30  # the files of a dead process may be gone, so a small /dev/shm need not be full by now
FULL_SHARE = 0.95

_NO_SHM = re.compile(r"by signal: Bus error|(?:/dev/shm/|</torch_|shared memory).*No space left|segment /dev/shm/nccl")
_LOADER = re.compile(
    r"DataLoader worker \(pid(?:\(s\))? ([\d, ]+)\) (?:is killed by signal: ([\w ]+)|exited unexpectedly)"
)
_CRASHED_AT = re.compile(r'File "(.*)", line (\d+) in (.*)')  # as faulthandler writes it
_NO_CHECKPOINT = re.compile(r"find a valid checkpoint at (\S+)|FileNotFoundError.*'(.*(?:checkpoint|ckpt).*)'")


def of_failure(
    it: WorkerEnded, who: str, *, shm: tuple[int, int], had_oom: bool, is_first_node: bool, memory_bytes: int = 0
) -> Alerted | None:
    """Return the alert that explains the end of a worker. `shm`: the used bytes of /dev/shm, and all. `had_oom`: the
    kernel has killed a process for lack of memory. `memory_bytes`: the limit of that memory; 0: unknown."""
    used, size = shm
    is_full = used >= FULL_SHARE * size
    if size and (it.signal == signal.SIGBUS or _NO_SHM.search(it.text)) and (is_full or size < SMALL_SHM_BYTES):
        state = "is full" if is_full else "was probably full"
        return Alerted(
            SHARED_MEMORY,
            f"{who} has failed, and /dev/shm {state}: it has {size >> 20} MB. Enlarge it, with --shm-size in Docker or "
            "an emptyDir with `medium: Memory` in Kubernetes",
        )
    if found := _LOADER.search(it.text):
        how = f"was ended by a signal ({found[2]})" if found[2] else "has exited"
        if had_oom:
            how = f"was killed for lack of memory ({host_memory(memory_bytes)}): lower num_workers or prefetch_factor"
        return Alerted(LOADER, f"the loader process {found[1]} of {who} {how}{_place(it.preceding)}")
    if not is_first_node and (found := _NO_CHECKPOINT.search(headline(it.text))):
        return Alerted(
            CHECKPOINT,
            f"{who} does not find {found[1] or found[2]}. If only the node of rank 0 has the checkpoint, save it to a "
            "folder that all nodes share",
        )
    return None


def _place(output: str) -> str:
    """Return the innermost line of the user's own code in the stack of a crash. Empty: the output has none."""
    own = (it for it in _CRASHED_AT.findall(output) if not any(path in it[0] for path in LIBRARIES))
    return next((f" at {name} ({path.rpartition('/')[2]}:{line})" for path, line, name in own), "")
