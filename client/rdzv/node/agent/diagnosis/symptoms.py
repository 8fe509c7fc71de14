"""Recognise failures and idle starts that do not name their reason or their cure. Pure."""

from __future__ import annotations

import re
import signal
from collections.abc import Mapping, Sequence

from rdzv.node.agent.facts import Alerted, WorkerEnded
from rdzv.node.agent.model import Assignment, DesiredState
from rendezvousd.common.alert_kinds import CHECKPOINT, GPU_MEMORY, LOADER, SHARED_MEMORY
from rendezvousd.common.explanations import About
from rendezvousd.common.host_memory import host_memory
from rendezvousd.common.model import LIBRARIES
from rendezvousd.common.text import headline, listed

SMALL_SHM_BYTES = 1 << 30  # the files of a dead process may be gone, so a small /dev/shm need not be full by now
FULL_SHARE = 0.95
USERS_MAX = 8  # of one GPU
ERROR_MAX = 500  # characters in which a path is searched

_NO_SHM = re.compile(r"by signal: Bus error|(?:/dev/shm/|</torch_|shared memory).*No space left|segment /dev/shm/nccl")
_LOADER = re.compile(
    r"DataLoader worker \(pid(?:\(s\))? ([\d, ]+)\) (?:is killed by signal: ([\w ]+)|exited unexpectedly)"
)
_CRASHED_AT = re.compile(r'File "(.*)", line (\d+) in (.*)')  # as faulthandler writes it
_NO_CHECKPOINT = re.compile(r"find a valid checkpoint at (\S+)|FileNotFoundError.*'(.*(?:checkpoint|ckpt).*)'")
_NO_FILE = (  # as Python names the path, and then as libraries do
    re.compile(r"""No such file or directory: (['"])(?P<path>.+?)\1"""),
    re.compile(r"No such file or directory: (?P<path>\S+)$"),
    re.compile(r"""FileNotFoundError: [^'"]*(['"])(?P<path>.+?)\1"""),
    re.compile(r"FileNotFoundError: .*?(?P<path>\S*[/.]\w+)"),
)
# These two are from CUDACachingAllocator.cpp.
_ON_GPU = re.compile(r"Process (\d+) has (\d+(?:\.\d+)? \w+) memory in use")
_OF_TORCH = re.compile(r"\b(\d+(?:\.\d+)? \w+) is (?:allocated|reserved) by PyTorch")
_UNITS = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
_IMPORT_ERROR = re.compile(r"\b(?:ModuleNotFoundError|ImportError): ")
_LOCAL_RANK_OPTION = re.compile(r"--local[-_]rank\b")
_DECLARES_LOCAL_RANK = re.compile(r"""^[^#\n]*add_argument\([^)]*?['"](--local[-_]rank)['"]""", re.MULTILINE)
_READS_LOCAL_RANK = re.compile(r"""['"]LOCAL_RANK['"]|\.local_rank\s*=(?!=)""")
_USES_LOCAL_RANK = re.compile(r"""\.local_rank\b|\[['"]local_rank['"]\]""")


def of_failure(
    it: WorkerEnded, who: str, *, shm: tuple[int, int], had_oom: bool, is_first_node: bool, memory_bytes: int = 0
) -> Alerted | None:
    """Return an alert that names the likely reason for a worker's failure: a full /dev/shm, a dead loader process, or a
    checkpoint that only the first node has. None: it is none of them. `shm`: the used bytes of /dev/shm, and its size.
    `had_oom`: the kernel has killed a process for lack of memory. `memory_bytes`: the limit of that memory; 0:
    unknown."""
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
    if not is_first_node and (path := missing_checkpoint(it.text)):
        return Alerted(
            CHECKPOINT,
            f"{who} does not find {path}. If only the node of rank 0 has the checkpoint, save it to a "
            "folder that all nodes share",
        )
    return None


def others_on_gpu(text: str) -> dict[int, str]:
    """Read from torch's out-of-memory error in `text` which other processes use that GPU, and return the memory of each
    by its pid.

    In a container, torch does not recognise its own process, and lists it like another one. That is then the one whose
    memory is the least that covers torch's own count.
    """
    error = headline(text)
    sizes = {int(pid): size for pid, size in _ON_GPU.findall(error)} if "out of memory" in error else {}
    if "this process has" not in error:
        own_bytes = sum(map(_bytes, _OF_TORCH.findall(error)))
        large_enough = [pid for pid in sizes if _bytes(sizes[pid]) >= own_bytes > 0]
        if large_enough:
            del sizes[min(large_enough, key=lambda pid: _bytes(sizes[pid]))]
    return sizes


def _bytes(size: str) -> float:
    """Return the number of bytes in a size like "21.40 GiB"."""
    number, _, unit = size.partition(" ")
    return float(number) * _UNITS.get(unit, 1)


def of_full_gpu(who: str, sizes: Mapping[int, str], ranks: Mapping[int, int], names: Mapping[int, str]) -> Alerted:
    """Return the alert that names the other processes on the full GPU of the worker `who`, with a remedy. `sizes`:
    their memory. `ranks`: the ranks of this node's workers. `names`: the names of other programs.

    All are by pid. A container sees other pids than the driver, so a process may be in neither.
    """

    def name(pid: int) -> str:
        if pid in ranks:
            return f"rank {ranks[pid]}"
        return f"{names[pid]} (pid {pid})" if names.get(pid) else f"pid {pid} of the host"

    users = [f"{name(pid)} has {sizes[pid]}" for pid in sorted(sizes, key=lambda pid: pid not in ranks)]
    cure = "load checkpoints with map_location, and call torch.cuda.set_device first"
    if sizes.keys() & ranks.keys():
        advice = f"Ranks of this job should each use their own GPU: {cure}"
    elif all(map(names.get, sizes)):
        advice = "End the other programs, or choose free GPUs with CUDA_VISIBLE_DEVICES"
    else:
        advice = f"In a container, these may be this job's own ranks: then {cure}"
    return Alerted(GPU_MEMORY, f"the GPU of {who} is full, and on it {listed(users, USERS_MAX)}. {advice}")


def lacks_rdzv(text: str) -> bool:
    """Return whether a worker's error `text` shows that its Python lacks rdzv, or a package that rdzv imports."""
    in_lent_copy = r"/rdzv/__init__\.py(?s:.*)No module named '(grpc|google|msgspec)"
    return "No module named 'rdzv'" in text or bool(re.search(in_lent_copy, text))


def is_import_error(text: str) -> bool:
    return bool(_IMPORT_ERROR.search(headline(text)))


def missing_checkpoint(text: str) -> str:
    """Return the checkpoint that the error of a worker names as missing. Empty: it names none."""
    found = _NO_CHECKPOINT.search(headline(text))
    return "" if found is None else found[1] or found[2]


def missing_file(text: str) -> str:
    """Return the path that the error of a worker names as missing. Empty: it names none."""
    error = headline(text)[:ERROR_MAX]
    return next((found["path"] for pattern in _NO_FILE if (found := pattern.search(error))), "")


def of_private_file(path: str, rank: int, lacking_node: str, own_node: str) -> str:
    return (
        f"rank {rank} on {lacking_node} does not find {path}, which {own_node} has. Put it into a folder that all "
        "nodes share; if another rank writes it, wait for that with a barrier"
    )


def of_late_file(path: str, rank: int) -> str:
    return f"rank {rank} did not find {path}, which exists now. If another rank writes it, wait for that with a barrier"


def has_local_rank(arguments: Sequence[str]) -> bool:
    return any(map(_LOCAL_RANK_OPTION.match, arguments))


def of_local_rank(script: str, sources: Sequence[str]) -> str:
    """Return a warning if the script declares and uses `--local-rank`, which only torch.distributed.launch passes, and
    never reads LOCAL_RANK. Empty otherwise. `sources`: the text of the script and of its own modules."""
    declared = next(filter(None, map(_DECLARES_LOCAL_RANK.search, sources)), None)
    if (
        declared is None
        or any(map(_READS_LOCAL_RANK.search, sources))
        or not any(map(_USES_LOCAL_RANK.search, sources))
    ):
        return ""
    return (
        f"{script} declares {declared[1]} and never reads LOCAL_RANK, so all workers may take one device; "
        f"add {declared[1]}='${{local_rank}}' to its arguments"
    )


def is_alone(desired: DesiredState | None) -> bool:
    """Return whether this node has met no other node so far: no daemon has answered, it waits alone for the first
    round, or it is the only member of that round."""
    if desired is None:
        return True
    if isinstance(desired.status, Assignment):
        return desired.status.round == desired.status.group_size == 1
    return not desired.watermark.round and desired.about is About.ALONE


def _place(output: str) -> str:
    """Return " at FUNCTION (FILE:LINE)" for the innermost frame of the user's own code in the crash stack in `output`.
    Empty: there is none."""
    own = (it for it in _CRASHED_AT.findall(output) if not any(path in it[0] for path in LIBRARIES))
    return next((f" at {name} ({path.rpartition('/')[2]}:{line})" for path, line, name in own), "")
