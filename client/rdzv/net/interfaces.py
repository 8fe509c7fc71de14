"""Find the network interface that workers must use if the host's name resolves to a loopback address.

gloo and TensorPipe look up the host name to find their own address. Debian and other systems have "127.0.1.1 NAME" in
/etc/hosts. Workers would then send a loopback address to workers on other hosts.
"""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import os
import socket
import struct
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from rdzv.net import netlink
from rdzv.net.address import outward_address
from rendezvousd.common.addresses import is_ours, look_up

# Variables that set the interface of each library.
VARIABLES = ("GLOO_SOCKET_IFNAME", "TP_SOCKET_IFNAME")

# From linux/rtnetlink.h and linux/if_addr.h
_GETADDR = 22
_NEWADDR = 20
_ADDRESS, _LOCAL, _LABEL = 1, 2, 3
_GET_FLAGS, _RUNNING = 0x8913, 0x40  # from linux/sockios.h and linux/if.h
_MESSAGE = struct.Struct("=BBBBI")


def interface_variables(environ: Mapping[str, str], address: str) -> dict[str, str]:
    """Return variables to add to the workers' environment; empty: none are needed. Other nodes reach this host at
    `address`. Blocks."""
    unset = [name for name in VARIABLES if not environ.get(name)]
    if not unset or not address or not _name_leads_to_loopback():
        return {}
    found = interface_of(address)
    return dict.fromkeys(unset, found) if found else {}


def leads_to_loopback(addresses: Iterable[str], is_ours: Callable[[str], bool]) -> bool:
    """Return whether a library would use a loopback address. It takes the first address of its host name on which it
    can listen, and loopback if there is none."""
    first = next((it for it in addresses if is_ours(it)), None)
    return first is None or ipaddress.ip_address(first.partition("%")[0]).is_loopback


def interface_of(address: str) -> str:
    """Return the name of the interface with this address, a literal IP or a name; empty: none, or loopback. Blocks."""
    try:
        wanted = ipaddress.ip_address(look_up(address)[0].partition("%")[0])
        if wanted.is_loopback:
            return ""
        return next((name for name, packed in _interface_addresses() if packed == wanted.packed), "")
    except (OSError, ValueError, struct.error):
        return ""  # in a sandbox without netlink


def addresses_by_interface() -> list[tuple[str, str]]:
    """Return each address of this host after the name of its interface, IPv4 first. Empty: unknown. Blocks."""
    try:
        found = sorted(_interface_addresses(), key=lambda it: len(it[1]))
        return [(name, str(ipaddress.ip_address(packed))) for name, packed in found]
    except (OSError, ValueError, struct.error):
        return []


def is_running(interface: str) -> bool:
    """Return whether the interface has a link, or True if that is unknown."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        reply = fcntl.ioctl(probe, _GET_FLAGS, struct.pack("16s24x", os.fsencode(interface)))
        return bool(struct.unpack_from("H", reply, 16)[0] & _RUNNING)
    return True


def speed_of(interface: Path) -> float | None:
    """Return the bytes a second of an interface in /sys/class/net. None: unknown. A veth or a tunnel invents one."""
    with contextlib.suppress(OSError, ValueError):
        megabits = int((interface / "speed").read_text())
        if megabits > 0 and _has_hardware(interface):
            return megabits * 1e6 / 8
    return None


def _has_hardware(interface: Path) -> bool:
    """A bond, a VLAN or a bridge has the speed of the interfaces below it."""
    below = list(interface.glob("lower_*"))
    return (interface / "device").exists() or (bool(below) and all(map(_has_hardware, below)))


def host_address() -> str:
    """Return an address at which other hosts probably reach this one: that of its name, of its default route, or of its
    first interface. Empty: it has only loopback. Blocks."""
    candidates: list[str] = []
    with contextlib.suppress(OSError):
        candidates += sorted(look_up(socket.gethostname()), key=lambda it: ":" in it)  # IPv4 first
    candidates += filter(None, [outward_address()])
    with contextlib.suppress(OSError, ValueError, struct.error):
        candidates += [
            str(ipaddress.ip_address(it)) for it in sorted((it for _, it in _interface_addresses()), key=len)
        ]
    for candidate in candidates:
        address = ipaddress.ip_address(candidate.partition("%")[0])
        if not address.is_loopback and not address.is_link_local and is_ours(candidate):
            return candidate
    return ""


def _name_leads_to_loopback() -> bool:
    try:
        return leads_to_loopback(look_up(socket.gethostname()), is_ours)
    except OSError:
        return leads_to_loopback((), is_ours)


def _interface_addresses() -> list[tuple[str, bytes]]:
    """Return each address of this host as bytes, with the name of its interface. Raises OSError."""
    found: list[tuple[str, bytes]] = []
    for kind, body in netlink.dump(socket.NETLINK_ROUTE, _GETADDR, _MESSAGE.pack(socket.AF_UNSPEC, 0, 0, 0, 0)):
        if kind == _NEWADDR:
            index = _MESSAGE.unpack_from(body)[4]
            attributes = netlink.attributes(body[_MESSAGE.size :])
            if (packed := attributes.get(_LOCAL, attributes.get(_ADDRESS))) is not None:
                label = attributes.get(_LABEL, b"").rstrip(b"\0").decode(errors="replace")
                found.append((label or socket.if_indextoname(index), packed))
    return found
