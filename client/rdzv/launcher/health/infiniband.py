"""Read the states of the InfiniBand and RoCE ports that NCCL may use.

Only `state` is read. Reading the counters of a restricted ConnectX-7 function fails, and floods the kernel log.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Mapping

ROOT = "/sys/class/infiniband"
_ACTIVE = ("4", "5")  # ACTIVE and ACTIVE_DEFER, which is a short error that the port recovers from


class Ports:
    """The ports of this host, by names like "mlx5_0:1"."""

    def __init__(self, environ: Mapping[str, str], root: str = ROOT) -> None:
        self._root = root
        self._filter = environ.get("NCCL_IB_HCA", "")
        self._seen: set[str] = set()
        self.exist = environ.get("NCCL_IB_DISABLE", "0") in ("", "0") and bool(self._names())

    def read(self) -> dict[str, bool]:
        """Return whether each port is active. A port that has disappeared is not. Blocks."""
        self._seen.update(self._names())
        states = {}
        for name in self._seen:
            device, _, port = name.rpartition(":")
            try:
                with open(os.path.join(self._root, device, "ports", port, "state")) as file:
                    states[name] = file.read().partition(":")[0] in _ACTIVE
            except FileNotFoundError:
                states[name] = False
            except OSError:
                continue
        return states

    def _names(self) -> list[str]:
        paths = (path.split(os.sep) for path in glob.glob("*/ports/*", root_dir=self._root))
        return [f"{device}:{port}" for device, _, port in paths if is_selected(self._filter, device, port)]


def is_selected(nccl_ib_hca: str, device: str, port: str) -> bool:
    """Return whether NCCL uses this port. The variable is `[^][=]NAME[:PORT[:...]],...`: `^` excludes the list, and `=`
    makes the names exact instead of prefixes."""
    excludes = nccl_ib_hca.startswith("^")
    text = nccl_ib_hca.removeprefix("^")
    entries = [(*entry.split(":"), "")[:2] for entry in text.removeprefix("=").split(",")]
    matches = [
        (device == name if text.startswith("=") else device.startswith(name)) and number in ("", port)
        for name, number in entries
        if name
    ]
    return (any(matches) or not matches) != excludes
