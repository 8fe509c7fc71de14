"""The messages between the command and a tether. Each is one line of JSON, which keeps bytes that are not UTF-8.

The command sends a `Request`, and then `Order`s. A tether sends `Notice`s. Its lines begin with MARK, because the
user's shell may print to the same stream.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import Literal

MARK = "rdzv-tether "
RELEASE = "rdzv-release "  # begins the first line, which each release can print
BEAT_S = 2.0  # between two messages in each direction

# The only text that the host's shell parses, besides the path of Python. It has no character that a shell treats
# specially between single quotes. It must not import a file of the home folder that has the name of a module.
BOOT = (
    "import sys; sys.path[:] = filter(None, sys.path); import json; "
    'request = json.loads(sys.stdin.buffer.readline()); sys.path[:0] = request["path"]; '
    f'import rdzv; print(); print("{RELEASE}" + rdzv.__version__, flush=True); '
    "from rdzv.node.ssh.tether import main; main(request)"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """What a tether has to check, and later to run."""

    run_id: str
    node_name: str
    folder: str
    argv: list[str]  # of rdzvrun, without the endpoint
    variables: dict[str, str]
    path: list[str]  # the folders of PYTHONPATH
    programs: str  # a folder that comes first in PATH; empty: none
    addresses: list[str]  # all of the command's machine
    address: str  # the one to try if ssh's connection comes from none of them
    port: int  # of the daemon
    patience_s: float  # the link is gone for good after this long without a message
    is_merged: bool  # stdout and stderr are one stream


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """Without any field, it only shows that the link works."""

    start: list[str] = field(default_factory=list)  # start the launcher, with these further options
    signal: int = 0  # for the launcher


@dataclass(frozen=True, slots=True)
class Notice:
    """`text` is the daemon's address if "ready", the reason if "unfit" or "cut off", and Latin-1 if "output". `number`
    is the descriptor of an output, or the launcher's exit code, which is negative after a signal."""

    kind: Literal["beat", "ready", "unfit", "cut off", "output", "exit"]
    text: str = ""
    number: int = 0


def encode(message: Request | Order | Notice) -> bytes:
    return f"{MARK if isinstance(message, Notice) else ''}{json.dumps(asdict(message))}\n".encode()
