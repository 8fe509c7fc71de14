"""Endpoints that a launch script has made of `hostname --ip-address`, which may print several addresses."""

from __future__ import annotations

import ipaddress

from rdzv.node.cli.arguments import GivenText
from rendezvousd.common.addresses import format_endpoint

CURE = "give one address, or the name of the host"


def one_address(given: GivenText, notes: list[str], *, has_port: bool) -> GivenText:
    """Return the option with the only one of its addresses that other hosts can use. The choice depends on the text
    alone, so all nodes make the same one. Raises UsageError if there is a doubt."""
    if len(given.text.split()) < 2:
        return given
    hosts, _, port = given.text.strip().rpartition(":")
    if not (has_port and port.isdecimal() and (found := addresses(hosts))):
        found, port = addresses(given.text), ""
    if not found:
        return given
    usable = [it for it in found if not it.is_loopback and not it.is_link_local]
    usable = [it for it in usable if it.version == 4] or usable or found
    if len(usable) > 1:
        given.refuse(f"these are {len(found)} addresses: {CURE}")
    text = format_endpoint(str(usable[0]), int(port)) if port else str(usable[0])
    if len(found) > 1:
        notes.append(f"{given.source} has {len(found)} addresses: using {text}")
    return GivenText(text, given.source)


def addresses(text: str) -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
    """Return the words of a text as addresses. Empty: one of them is not an address."""
    try:
        return list(dict.fromkeys(map(ipaddress.ip_address, text.split())))
    except ValueError:
        return []
