"""Find the addresses at which gloo and NCCL's bootstrap will listen on this host. All functions block."""

from __future__ import annotations

import contextlib
import os
import re
import socket
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rdzv.net.interfaces import addresses_by_interface, host_address, interface_of, interface_variables, with_link
from rendezvousd.common.addresses import is_ours, look_up
from rendezvousd.common.paths import DAEMON, GLOO, NCCL, VARIABLES, Path
from rendezvousd.common.text import listed

Interfaces = Sequence[tuple[str, str]]  # names with an address, in the order of getifaddrs()

# The filters that NCCL tries in turn if the user has given none.
_NCCL_DEFAULTS = ("ib", "^docker,lo,virbr", "docker", "lo", "virbr")
_OLD_NCCL_DEFAULTS = ("ib", "^docker,lo", "docker", "lo")
_NEW_NCCL = (2, 28)  # earlier versions also take `virbr`, and interfaces without a link


class Found(NamedTuple):
    paths: tuple[Path, ...] = ()  # without ports
    variables: Mapping[str, str] = {}  # that workers need because the host's name leads to a loopback address
    missing: str = ""  # the interface that the user has named and this host lacks, for people


def find_paths(
    environ: Mapping[str, str], address: str, *, has_gpus: bool, is_rocm: bool = False, nccl_version: str = ""
) -> Found:
    """Return the paths of this host. Other nodes reach it at `address`; empty: that is not known yet.

    An unknown `nccl_version` counts as the newest.
    """
    address = address or host_address()
    variables, interfaces = interface_variables(environ, address), addresses_by_interface()
    if not interfaces:
        return Found(variables=variables)
    given, missing = environ.get(VARIABLES[GLOO], ""), []
    names = (given or variables.get(VARIABLES[GLOO], "")).split(",")
    paths = [_first(GLOO, names[0], interfaces, bool(given)) if names[0] else _of_host_name(interfaces)]
    if given and not all(_first(GLOO, name, interfaces) for name in names if name):
        missing.append(f"{VARIABLES[GLOO]}={given}")
    if has_gpus:
        settings = {**_nccl_files(environ, "rccl.conf" if is_rocm else "nccl.conf"), **environ}
        version = tuple(map(int, re.findall(r"\d+", nccl_version)))
        if version and version < _NEW_NCCL:
            paths.append(nccl_path(settings, interfaces, _OLD_NCCL_DEFAULTS))
        else:
            paths.append(nccl_path(settings, with_link(interfaces)))
        if paths[-1] is None and settings.get(VARIABLES[NCCL]):
            missing.append(f"{VARIABLES[NCCL]}={settings[VARIABLES[NCCL]]}")
    detour = _first(DAEMON, interface_of(address), interfaces) if address else None
    if detour is not None and all(it is None or it.address != detour.address for it in paths):
        paths.append(detour)
    usable = [f"{name} ({it})" for name, it in interfaces if name != "lo" and not _is_link_local(it)]
    text = f"no interface with an address for {' and '.join(missing)}; it has {listed(usable, 8) or 'only lo'}"
    found = tuple(it for it in paths if it is not None and not _is_link_local(it.address))
    return Found(found, variables, text if missing else "")


def nccl_path(
    settings: Mapping[str, str], interfaces: Interfaces, defaults: Sequence[str] = _NCCL_DEFAULTS
) -> Path | None:
    """Return the path of NCCL's bootstrap: the first interface that passes its filter. None: there is none."""
    given, family = settings.get(VARIABLES[NCCL], ""), settings.get("NCCL_SOCKET_FAMILY", "")
    excluded = {"AF_INET": ":", "AF_INET6": "."}.get(family, "%")
    interfaces = [it for it in interfaces if it[1] != "::1" and excluded not in it[1]]
    for wanted in (given,) if given else defaults:
        is_inverted, is_exact = wanted.startswith("^"), wanted.lstrip("^").startswith("=")
        names = tuple(filter(None, (it.partition(":")[0] for it in wanted.lstrip("^=").split(","))))
        for name, address in interfaces:
            if (name in names if is_exact else name.startswith(names)) != is_inverted:
                return Path(library=NCCL, interface=name, address=address, is_chosen=bool(given))
    return None


def _nccl_files(environ: Mapping[str, str], name: str) -> dict[str, str]:
    """Return the settings in the files of NCCL or RCCL, which have this name."""
    found: dict[str, str] = {}
    for path in (f"/etc/{name}", environ.get("NCCL_CONF_FILE") or os.path.expanduser(f"~/.{name}")):
        with contextlib.suppress(OSError), open(path, errors="replace") as file:
            found.update(line.strip().partition("=")[::2] for line in file)
    return found


def _first(library: str, name: str, interfaces: Interfaces, is_chosen: bool = False) -> Path | None:
    address = next((address for it, address in interfaces if it == name), None)
    return None if address is None else Path(library=library, interface=name, address=address, is_chosen=is_chosen)


def _of_host_name(interfaces: Interfaces) -> Path:
    """Return gloo's own choice: the first address of the host's name on which it can listen, or else loopback."""
    address = "127.0.0.1"
    with contextlib.suppress(OSError):
        address = next(filter(is_ours, look_up(socket.gethostname())), address)
    return Path(library=GLOO, interface=next((name for name, it in interfaces if it == address), "lo"), address=address)


def _is_link_local(address: str) -> bool:
    """Such an address means nothing without the number of an interface, which differs between hosts."""
    return address.startswith("fe80:")
