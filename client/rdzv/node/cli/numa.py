"""Find the CPUs that each worker may use with --numa-binding: those near the GPU of its local rank. torch selects them,
as under torchrun."""

from __future__ import annotations

import json
from collections.abc import Mapping

from rdzv.node.cli.devices import DeviceError, ask_torch

NODES = "/sys/devices/system/node/online"
WHOLE_NODES = ("node", "socket")  # the modes that do not divide a NUMA node

_CODE = """
import inspect, json, sys
import torch
try:
    from torch.numa.binding import AffinityMode, NumaOptions, _get_logical_cpus_to_bind_to as cpus
except ImportError:
    sys.exit(f"torch {torch.__version__} does not support it; use a newer torch")
options = NumaOptions(affinity_mode=AffinityMode(sys.argv[1]))
index = "gpu_index" if "gpu_index" in inspect.signature(cpus).parameters else "device_index"  # since torch 2.14
found = [sorted(cpus(**{index: rank}, numa_options=options)) for rank in range(int(sys.argv[2]))]
print("\\nanswer", json.dumps(found))
"""


def worker_cpus(mode: str, count: int, environ: Mapping[str, str]) -> tuple[tuple[int, ...], ...]:
    """Return the CPUs of each of `count` workers; empty: all of them, because the host has one NUMA node. Blocks for
    seconds. Raises DeviceError."""
    if mode in WHOLE_NODES and _has_one_node():
        return ()
    found = tuple(tuple(cpus) for cpus in json.loads(ask_torch(_CODE, environ, mode, str(count))))
    if not all(found):
        raise DeviceError("torch found no CPU for some workers")
    return found


def _has_one_node() -> bool:
    try:
        with open(NODES) as file:
            return file.read().strip().isdecimal()  # otherwise 0-1, or 0,2
    except OSError:  # a kernel without NUMA
        return True
