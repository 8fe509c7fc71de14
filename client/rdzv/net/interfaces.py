"""Find the network interface that workers must use if the host's name resolves to a loopback address.

gloo and TensorPipe look up the host name to find their own address. Debian and other systems have "127.0.1.1 NAME" in
/etc/hosts. Workers would then send a loopback address to workers on other hosts.
"""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

from rdzv.net.address import outward_address
from rendezvousd.common.addresses import is_ours, look_up

# Variables that set the interface of each library.
VARIABLES = ("GLOO_SOCKET_IFNAME", "TP_SOCKET_IFNAME")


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
        return next((name for name, it in addresses_by_interface() if ipaddress.ip_address(it) == wanted), "")
    except (OSError, ValueError):
        return ""


def addresses_by_interface() -> list[tuple[str, str]]:
    """Return each address of this host after the name of its interface, IPv4 first. Empty: unknown. Blocks."""
    import psutil  # it takes 10 ms, and the launcher asks in a thread

    try:
        found = psutil.net_if_addrs()
    except OSError:  # in a sandbox without netlink
        return []
    return [
        (name, it.address.partition("%")[0])
        for family in (socket.AF_INET, socket.AF_INET6)
        for name, addresses in found.items()
        for it in addresses
        if it.family == family
    ]


def with_link(interfaces: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    """Return these results of `addresses_by_interface` without the interfaces that are known to have no link."""
    import psutil

    down: set[str] = set()
    with contextlib.suppress(OSError):
        down = {name for name, state in psutil.net_if_stats().items() if not state.isup}
    return [(name, address) for name, address in interfaces if name.partition(":")[0] not in down]  # eth0:1 is eth0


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
    for candidate in _own_addresses():
        address = ipaddress.ip_address(candidate.partition("%")[0])
        if not address.is_loopback and not address.is_link_local and is_ours(candidate):
            return candidate
    return ""


def _own_addresses() -> Iterator[str]:
    with contextlib.suppress(OSError):
        yield from sorted(look_up(socket.gethostname()), key=lambda it: ":" in it)  # IPv4 first
    yield from filter(None, [outward_address()])
    yield from (address for _, address in addresses_by_interface())


def _name_leads_to_loopback() -> bool:
    try:
        return leads_to_loopback(look_up(socket.gethostname()), is_ours)
    except OSError:
        return leads_to_loopback((), is_ours)
