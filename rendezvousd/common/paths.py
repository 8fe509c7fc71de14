"""The addresses at which the workers of a node will listen, and at which its launcher answers checks until then.

The protocol has messages with the names and the fields of Path and Paths.
"""

from __future__ import annotations

import enum
import re

from msgspec import Struct

GLOO, NCCL = "gloo", "nccl"
DAEMON = ""  # in the place of a library: the interface on which the node reaches the daemon
VARIABLES = {GLOO: "GLOO_SOCKET_IFNAME", NCCL: "NCCL_SOCKET_IFNAME"}
PATHS_BYTES = 2048  # of a Paths message

HOST_NETWORK = "run the containers in the host's network (docker run --network=host)"
_DOCKER = re.compile(r"172\.(?:1[7-9]|2\d|3[01])\.\d+\.\d+")  # the first pools of its bridges


class Path(Struct, frozen=True, kw_only=True):
    """Where one library will listen."""

    library: str
    interface: str = ""  # empty: unknown
    address: str
    port: int = 0  # of the launcher
    is_chosen: bool = False  # the user or an earlier check has named the interface


class Paths(Struct, frozen=True, kw_only=True):
    """The paths of one node."""

    node_name: str
    key: str  # random; the launcher answers only those that send it
    paths: tuple[Path, ...] = ()

    def of(self, library: str) -> Path | None:
        return next((it for it in self.paths if it.library == library), None)


class PathTrouble(enum.Enum):
    NONE = "none that is proven"
    NO_ANSWER = "the connection times out"
    REFUSED = "the connection fails at once"
    STRANGER = "another program answers"
    LARGE = "small messages arrive, and large ones do not"


class Result(Struct, frozen=True):
    """Of one exchange on a path."""

    trouble: PathTrouble = PathTrouble.NONE
    error: str = ""  # with REFUSED, for people

    @property
    def works(self) -> bool:
        return self.trouble is PathTrouble.NONE


def may_be_docker(address: str) -> bool:
    """Return whether this is an address that Docker gives to the containers at a bridge."""
    return bool(_DOCKER.fullmatch(address))
