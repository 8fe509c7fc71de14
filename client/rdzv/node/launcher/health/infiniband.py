"""Read the states of the InfiniBand and RoCE ports that NCCL may use.

No counter is read. Reading the counters of a restricted ConnectX-7 function fails, and floods the kernel log.
"""

from __future__ import annotations

import glob
import os
import pwd
from collections.abc import Mapping
from pathlib import Path

from rdzv.compat.swallowed import log_swallowed, suppress
from rendezvousd.common.text_files import read_or_empty

ROOT = "/sys/class/infiniband"
DEVICES = "/dev/infiniband"
SITE_CONF = "/etc/nccl.conf"
_ACTIVE = ("4", "5")  # ACTIVE and ACTIVE_DEFER, which is a short error that the port recovers from


class RdmaPorts:
    """The ports of this host, by names like "mlx5_0:1"."""

    def __init__(self, environ: Mapping[str, str], root: str = ROOT, devices: str = DEVICES) -> None:
        self._root, self._devices = root, devices
        environ = with_nccl_conf(environ)
        self._filter = environ.get("NCCL_IB_HCA", "")
        self._seen: set[str] = set()
        is_off = environ.get("NCCL_IB_DISABLE", "0") not in ("", "0") or environ.get("NCCL_NET", "").lower() == "socket"
        self.exist = not is_off and bool(self._names())

    def read(self) -> dict[str, bool]:
        """Return whether each port is active. A port that has disappeared is not. Blocks."""
        self._seen.update(self._names())
        states = {}
        for name in self._seen:
            device, _, port = name.rpartition(":")
            try:
                states[name] = _is_active(self._root, device, port)
            except FileNotFoundError:
                log_swallowed()
                states[name] = False
            except OSError:
                log_swallowed()
                continue
        return states

    def _names(self) -> list[str]:
        paths = (path.split(os.sep) for path in glob.glob("*/ports/*", root_dir=self._root))
        selected = ((device, port) for device, _, port in paths if is_selected(self._filter, device, port))
        return [f"{device}:{port}" for device, port in selected if self._can_open(device)]

    def _can_open(self, device: str) -> bool:
        """NCCL skips devices that it cannot open. A container sees those of other containers in /sys."""
        files = glob.glob("uverbs*", root_dir=os.path.join(self._root, device, "device", "infiniband_verbs"))
        return not files or any(os.access(os.path.join(self._devices, it), os.R_OK | os.W_OK) for it in files)


def active_ports(root: str = ROOT) -> dict[str, tuple[str, float]]:
    """Return all active ports of this host, also those that NCCL must not or cannot open. Each has its link layer, and
    its nominal bytes a second, or 0."""
    found = {}
    for device, _, port in (path.split(os.sep) for path in sorted(glob.glob("*/ports/*", root_dir=root))):
        with suppress(OSError, ValueError):
            if _is_active(root, device, port):
                layer, rate = (read_or_empty(Path(root, device, "ports", port, it)) for it in ("link_layer", "rate"))
                found[f"{device}:{port}"] = layer.strip(), float(rate.partition(" ")[0] or 0) * 1e9 / 8  # from Gb/sec
    return found


def _is_active(root: str, device: str, port: str) -> bool:
    with open(os.path.join(root, device, "ports", port, "state")) as file:
        return file.read().partition(":")[0] in _ACTIVE


def with_nccl_conf(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables as NCCL sees them. The environment comes first, then the user's file, then the site's."""
    found, own = dict(environ), environ.get("NCCL_CONF_FILE", "")
    with suppress(KeyError):  # a user without a name
        own = own or os.path.join(pwd.getpwuid(os.getuid()).pw_dir, ".nccl.conf")
    for path in filter(os.path.isfile, (own, SITE_CONF)):
        with suppress(OSError), open(path, errors="replace") as file:
            for name, equals, value in (line.rstrip("\n").partition("=") for line in file):
                if equals:
                    found.setdefault(name, value)
    return found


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
