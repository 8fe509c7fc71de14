"""Endpoints that name no daemon, but the arbiter in which the daemons of a job elect their leader.

etcd://HOST[:PORT],...[/PREFIX][?ca=FILE&cert=FILE&key=FILE&user=NAME&password_file=FILE]
file:///FOLDER
"""

from __future__ import annotations

import os
import re
import urllib.parse
from dataclasses import dataclass
from typing import TypeAlias

from rdzv.net.endpoints import Endpoint, parse_endpoint, parse_endpoints

ETCD_PORT = 2379
ETCD_PREFIX = "/rendezvousd"
_ETCD_KEYS = ("ca", "cert", "key", "user", "password_file")


@dataclass(frozen=True, slots=True)
class Etcd:
    """An etcd cluster. Files are absolute paths; empty: not used."""

    members: tuple[Endpoint, ...]
    prefix: str = ETCD_PREFIX
    ca: str = ""
    cert: str = ""
    key: str = ""
    user: str = ""
    password_file: str = ""

    def __str__(self) -> str:
        query = urllib.parse.urlencode(self.access, safe="/")
        path = "" if self.prefix == ETCD_PREFIX else self.prefix
        return f"etcd://{','.join(map(str, self.members))}{path}{'?' if query else ''}{query}"

    @property
    def access(self) -> dict[str, str]:
        """The settings for TLS and authentication that are given."""
        return {key: getattr(self, key) for key in _ETCD_KEYS if getattr(self, key)}


@dataclass(frozen=True, slots=True)
class Folder:
    """A folder that all nodes share."""

    path: str  # absolute

    def __str__(self) -> str:
        return f"file://{self.path}"


Arbiter: TypeAlias = Etcd | Folder
# Where a client finds the leader of a job.
Rendezvous: TypeAlias = tuple[Endpoint, ...] | Arbiter


def parse_place(text: str, *, port_min: int = 1) -> Rendezvous:
    """Parse an arbiter, or the endpoints of daemons. Raises ValueError with `text` in it."""
    scheme, is_url, rest = text.strip().partition("://")
    if is_url and scheme == "file":
        if not rest.startswith("/") or "\0" in rest:
            raise ValueError(f"'{text}' has no absolute path: expected file:///FOLDER, with three slashes")
        return Folder(os.path.normpath("/" + rest.lstrip("/")))
    if is_url and scheme == "etcd":
        return _etcd(text, rest)
    if text.strip().startswith("/"):
        raise ValueError(f"'{text}' is a path: expected host:port, or file://{text.strip()} for a shared folder")
    return parse_endpoints(text, port_min=port_min)


def format_place(place: Rendezvous, separator: str = ",") -> str:
    """Return a text that `parse_place` accepts."""
    return separator.join(map(str, place)) if isinstance(place, tuple) else str(place)


def _etcd(text: str, rest: str) -> Etcd:
    rest, _, query = rest.partition("?")
    hosts, _, path = rest.partition("/")
    if not all(host.strip() for host in hosts.split(",")):
        raise ValueError(f"'{text}' lacks a member: expected etcd://HOST[:PORT],...")
    access = dict(urllib.parse.parse_qsl(query, keep_blank_values=True))
    for key, value in access.items():
        if key not in _ETCD_KEYS or not value:
            raise ValueError(f"'{text}' has '{key}={value}': expected a value for one of {', '.join(_ETCD_KEYS)}")
    return etcd(tuple(dict.fromkeys(parse_endpoint(host, ETCD_PORT) for host in hosts.split(","))), path, access)


def etcd(members: tuple[Endpoint, ...], prefix: str, access: dict[str, str]) -> Etcd:
    """Return an etcd cluster with these settings. Raises ValueError."""
    prefix = f"/{prefix.strip('/')}" if prefix.strip("/") else ETCD_PREFIX
    if not re.fullmatch(r"[A-Za-z0-9_./-]*[A-Za-z0-9_-]", prefix):
        raise ValueError(f"the prefix '{prefix}' may have letters, digits and _ . / - only")
    for one, other in (("cert", "key"), ("user", "password_file")):
        if (one in access) != (other in access):
            raise ValueError(f"{one} and {other} of etcd go together: give both or none")
    return Etcd(members, prefix, **{key: it if key == "user" else os.path.abspath(it) for key, it in access.items()})
