"""The messages between the command, a tether and a shim.

Each is one line of JSON, which keeps bytes that are not UTF-8.
The host's shell prints its user. The command sends a library path, a `TetherTask`, and then `LinkCommand`s. The lines
of a host begin with MARK, because the user's shell may print to the same stream.
"""

from __future__ import annotations

import json
from typing import Literal, TypeAlias

import msgspec
from msgspec import Struct

from rdzv.node.output.marks import Marked

MARK = "rdzv-tether "
USER = "rdzv-user "  # begins the first line
RELEASE = "rdzv-release "  # begins the second line, which each release can print
BEAT_S = 2.0  # between two messages in each direction
SILENT_S = 5 * BEAT_S
LINE_BYTES = 1 << 20
LIBRARY_PATH = "LD_LIBRARY_PATH"

# These are the only texts that the host's shell parses, besides the path of Python. They have no character that a shell
# treats specially between single quotes. The loader reads its path before Python starts, so sh has to set it.
BEFORE_PYTHON = (
    f'echo; echo "{USER}$(id -un 2>/dev/null)"; IFS= read -r rdzv_path || exit; '
    f'[ -z "$rdzv_path" ] || export {LIBRARY_PATH}="$rdzv_path${{{LIBRARY_PATH}:+:${LIBRARY_PATH}}}"; exec "$@"'
)
# It must not import a file of the home folder that has the name of a module.
BOOT = (
    "import sys; sys.path[:] = filter(None, sys.path); import json; "
    'request = json.loads(sys.stdin.buffer.readline()); sys.path[:0] = request["path"]; '
    f'import rdzv; print(); print("{RELEASE}" + rdzv.__version__, flush=True); '
    "from rdzv.node.ssh.tether import main; main(request)"
)


class CommandJob(Struct, frozen=True, kw_only=True):
    """Which job a launcher belongs to, and what it runs."""

    run_id: str
    key: str  # the same for all commands that may follow this job
    place: str  # its --rdzv-endpoint; empty: the command runs the daemon
    script: str  # an absolute path, or the name of a module or a program
    digest: str  # of the script's name and its arguments


class TetherTask(Struct, frozen=True, kw_only=True):
    """What a tether has to check, and later to run."""

    job: CommandJob
    node_name: str
    claim: str  # the same for all commands that must not start their jobs side by side
    folder: str
    argv: list[str]  # of rdzvrun, without the endpoint of the command's daemon
    imposed: dict[str, str]  # variables that replace those of the login
    offered: dict[str, str]  # variables that apply unless the login sets them
    settings: list[str]  # the names of the variables that the host must have if the script names them
    token: str
    files: dict[str, str]  # the digests of the project's files on the command's machine, by path
    path: list[str]  # the folders of PYTHONPATH
    programs: str  # a folder that comes first in PATH; empty: none
    addresses: list[str]  # all of the command's machine
    address: str  # the one to try if ssh's connection comes from none of them
    port: int  # of the command's daemon
    daemons: list[str]  # of a job with an endpoint: one of them must accept a connection; empty: no check
    patience_s: float  # the link or the daemon is gone for good after this long without a reply
    is_merged: bool  # stdout and stderr are one stream


class Receipt(Struct, frozen=True):
    """How much a command has of the output of one launcher."""

    pid: int = 0
    number: int = 0  # of the last piece
    has_end: bool = False


class LinkCommand(Struct, frozen=True, kw_only=True):
    """Without any field, it only shows that the link works."""

    start: list[str] | None = None  # follow the launcher. If none runs, start one with these further options
    may_start: bool = True  # False: only follow
    daemon: tuple[str, int] | None = None  # with `start`: the address and the port of the command's daemon
    hosts: int = 1  # with `start`: how many get a launcher
    signal: int = 0  # for the launcher
    receipt: Receipt | None = None


class ShimTask(Struct, frozen=True, kw_only=True):
    """What a shim has to run."""

    job: CommandJob
    node_name: str
    folder: str
    program: str  # see HostFacts
    argv: list[str]
    daemon: tuple[str, int] | None  # the launcher ends with this daemon of the command; None: it does not
    patience_s: float
    is_merged: bool
    hosts: int = 1  # see LinkCommand


class Running(Struct, frozen=True, kw_only=True, tag=True):
    """The first message of a shim to each process that connects."""

    job: CommandJob
    node_name: str
    pid: int  # of the launcher
    folder: str = ""  # in which it works; empty: it has ended, and the shim only has output left


class LauncherEnd(Struct, frozen=True, kw_only=True, tag="Ended"):
    """How a launcher has ended. It is also stored on its host."""

    job: CommandJob
    code: int  # negative after a signal
    unix_s: float = 0.0
    is_outcome: bool = False  # the code is the job's, not only this node's
    is_bad_host: bool = False
    is_shutdown: bool = False  # its host was shutting down
    why: str = ""  # why the shim has ended it; empty: it has not
    program: str = ""  # that of HostFacts when it started; empty: unknown
    was_collected: bool = False  # a command has had this result


class HostFacts(Struct, frozen=True, kw_only=True):
    """What a tether has found on a host that can run the job."""

    address: str = ""  # at which it reaches the command's daemon
    machine: str = ""  # its own name
    boot: str = ""  # changes with each reboot
    log: str = ""  # of its launcher, in a job with an endpoint
    has_claim: bool = False  # no other command is about to start the same job here
    script: str = ""  # the digest of its copy; empty: it has none
    program: str = ""  # the digest of its copy of the project's files, and of `named`
    files: dict[str, str] = {}  # the digest of each of these files, by its path
    named: dict[str, str] = {}  # see variables.named_in
    kept: tuple[str, ...] = ()  # variables to which its login gives other values
    warnings: tuple[str, ...] = ()
    running: Running | None = None  # the launcher of this node
    ended: LauncherEnd | None = None  # its last launcher, if none runs
    ended_ago_s: float = 0.0
    others: tuple[Running, ...] = ()  # launchers of other jobs with the same user and script


class Fitness(Struct, frozen=True, tag="Verdict"):
    """Whether a host can run the job. Another try may help one that is cut off."""

    kind: Literal["ready", "unfit", "cut off"]
    text: str = ""  # why it cannot
    host: HostFacts = HostFacts()


class WorkerBytes(Struct, frozen=True, tag="Output"):
    """Bytes of the workers, as Latin-1."""

    fd: int
    text: str


class Numbered(Struct, frozen=True, tag=True):
    """One piece of a launcher's output. The first has the number 1."""

    number: int
    piece: WorkerBytes | Marked


class Beat(Struct, frozen=True, tag=True):
    """Shows that the link works."""


Notice: TypeAlias = Fitness | Running | Numbered | LauncherEnd | Beat


def encode(message: TetherTask | LinkCommand | ShimTask | Notice) -> bytes:
    mark = "" if isinstance(message, TetherTask | LinkCommand | ShimTask) else MARK
    return f"{mark}{json.dumps(msgspec.to_builtins(message))}\n".encode()


def notice_of(line: str) -> Notice:
    """Return the message in a line of a host. Raises ValueError."""
    notice: Notice = msgspec.convert(json.loads(line.removeprefix(MARK)), Notice)
    return notice


def order_of(line: bytes) -> LinkCommand:
    """Raises ValueError."""
    return msgspec.convert(json.loads(line), LinkCommand)
