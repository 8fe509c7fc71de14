"""Prepare a host for the job, and find out whether it can run it, and what already runs there. All functions block."""

from __future__ import annotations

import contextlib
import getpass
import os
import re
import shlex
import shutil
import socket
import subprocess
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from msgspec.structs import replace

from rdzv.net import credentials
from rdzv.net.endpoints import Endpoint, parse_endpoint
from rdzv.node.cli import variables
from rdzv.node.cli.devices import BrokenHost
from rdzv.node.cli.options import Options, UsageError, parse
from rdzv.node.cli.script_source import as_script, project_files, read_source, script_digest, text_digest
from rdzv.node.processes import interpreter
from rdzv.node.schedulers.allocation import scheduler_host
from rdzv.node.ssh import shim
from rdzv.node.ssh.host_files import HostFiles
from rdzv.node.ssh.protocol import Fitness, HostFacts, Running, TetherTask, notice_of
from rendezvousd.common.text import listed
from rendezvousd.common.text_files import read_or_empty

CONNECT_S = 5.0
_ASK_LOGIND = (
    *("busctl", "get-property", "org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager"),
    *("KillUserProcesses", "KillOnlyUsers", "KillExcludeUsers"),
)
_KILLS = (
    "its logind kills your processes at the logout, so its launcher ends with this command; "
    "ask for KillExcludeUsers in logind.conf"
)


def check(request: TetherTask, *, has_claim: bool) -> Fitness:
    """Enter the folder and the environment of the job. Return whether a launcher can run here, and reach the daemon."""
    try:
        os.chdir(request.folder)
    except OSError as error:
        return Fitness("unfit", f"cannot enter the folder {request.folder}: {error.strerror}")
    kept = _enter_environment(request)
    try:
        host = replace(_survey(request), kept=tuple(kept), has_claim=has_claim)
    except ValueError as error:
        return Fitness("unfit", str(error))
    if host.running is not None:  # the script may have been moved since, and the daemon may be away
        return Fitness("ready", host=host)
    endpoint = [] if request.job.place else [f"--rdzv-endpoint={Endpoint(request.address, request.port)}"]
    try:
        options = parse([*endpoint, *request.argv], os.environ)
    except (UsageError, BrokenHost) as error:
        return Fitness("unfit", str(error))
    if problem := _problem(options):
        return Fitness("unfit", problem)
    return _find_daemon(request, _with_program(host, request, options))


def program_files(options: Options, path: Iterable[str]) -> dict[str, str]:
    """Return the texts of the project's files by their paths. `path`: the folders of PYTHONPATH."""
    return project_files(as_script(options), ["", *path])


def digests(texts: Mapping[str, str]) -> dict[str, str]:
    """Return the digest of each file, by its path."""
    return {path: text_digest(text) for path, text in texts.items()}


def connect(name: str) -> socket.socket | None:
    """Return a connection to a shim of this user. None: there is none with this name."""
    peer = socket.socket(socket.AF_UNIX)
    with contextlib.suppress(OSError):
        peer.settimeout(CONNECT_S)
        peer.connect(f"\0{name}")
        peer.settimeout(None)
        if shim.is_own_user(peer):
            return peer
    peer.close()
    return None


def logind_kills(properties: str, user: str) -> bool:
    """Return whether logind kills this user's processes at the logout. `properties`: the output of _ASK_LOGIND."""
    lines = properties.splitlines()
    if len(lines) != 3:
        return False
    only, excluded = (shlex.split(line)[2:] for line in lines[1:])
    if user in (excluded or ["root"]):
        return False
    return user in only if only else lines[0].split() == ["b", "true"]


def _enter_environment(request: TetherTask) -> list[str]:
    """Set the variables of the job. Return the names of those that keep the value of this host."""
    folders = list(filter(os.path.isdir, variables.scratch_folders(request.offered)))
    environ, kept = variables.combine(os.environ, request.imposed, request.offered, folders)
    environ["PWD"] = request.folder
    if request.programs and "PATH" not in request.offered:
        environ["PATH"] = os.pathsep.join((request.programs, environ.get("PATH", os.defpath)))
    if request.job.place:  # a host may have its own credentials for the team's daemon
        own = (credentials.TOKEN, *credentials.CONF.values())
        environ = {name: os.environ[name] for name in own if name in os.environ} | environ
    try:
        has_token = credentials.token(environ) == request.token  # a file is better, because it can be replaced
    except credentials.CredentialsError:
        has_token = False
    if request.token and not has_token:
        environ[credentials.TOKEN] = request.token
    os.environ.clear()
    os.environ.update(environ)
    return kept


def _survey(request: TetherTask) -> HostFacts:
    """Raises ValueError if the record of the last launcher cannot be used."""
    job, files = request.job, HostFiles(request.job, request.node_name)
    own_name = shim.socket_name(job, request.node_name)
    names = set(re.findall(rf"@({shim.socket_prefix()}\w+)", read_or_empty(Path("/proc/net/unix")))) | {own_name}
    launchers = {name: found for name in sorted(names) if (found := _ask_shim(name)) is not None}
    running = launchers.get(own_name)
    ended = files.read_end() if running is None else None
    if not job.place:  # only this command asks for it
        files.forget_end()
    return HostFacts(
        machine=scheduler_host(os.environ),
        boot=read_or_empty(Path("/proc/sys/kernel/random/boot_id")).strip(),
        log=str(files.log) if job.place else "",
        warnings=tuple(_risks() if job.place else ()),
        running=running,
        ended=ended,
        ended_ago_s=0.0 if ended is None else time.time() - ended.unix_s,
        others=tuple(
            other for other in launchers.values() if other.job.key != job.key and other.job.script == job.script
        ),
    )


def _ask_shim(name: str) -> Running | None:
    if (peer := connect(name)) is None:
        return None
    with peer, contextlib.suppress(OSError, ValueError):  # it has just ended, or is of another release
        peer.settimeout(CONNECT_S)
        with peer.makefile() as lines:
            found = notice_of(lines.readline())
        return found if isinstance(found, Running) else None
    return None


def _with_program(host: HostFacts, request: TetherTask, options: Options) -> HostFacts:
    script = script_digest(options)
    files = program_files(options, request.path)
    named = variables.named_in(files.values(), request.settings, os.environ)
    program = text_digest(*(part for pair in sorted((files | named).items()) for part in pair))
    found = digests({path: read_source(path) for path in request.files})
    paths = [path for path, digest in request.files.items() if found[path] != digest]
    warnings = (*_other_code(paths), *host.warnings)
    return replace(host, script=script, program=program, named=named, warnings=warnings, files=found | digests(files))


def _other_code(paths: list[str]) -> list[str]:
    verb = "differs" if len(paths) == 1 else "differ"
    return [f"{listed(paths)} {verb} from the copy of this command; nothing is copied to the hosts"] if paths else []


def _risks() -> Iterable[str]:
    """Yield what may go wrong with a launcher that outlives the command."""
    if "XDG_SESSION_ID" in os.environ:
        with contextlib.suppress(OSError, KeyError, ValueError, subprocess.SubprocessError):
            reply = subprocess.run(_ASK_LOGIND, input="", capture_output=True, text=True, timeout=CONNECT_S, check=True)
            if logind_kills(reply.stdout, getpass.getuser()):
                yield _KILLS


def _problem(options: Options) -> str:
    """Return why no launcher can run here. Empty: one can."""
    if options.no_python and not shutil.which(options.training_script):
        return f"no program {options.training_script}"
    return interpreter.problem(options, os.environ) or ""


def _find_daemon(request: TetherTask, host: HostFacts) -> Fitness:
    """Try the address from which ssh has connected first, unless that is a jump host or a gateway."""
    if request.job.place:
        endpoints = list(map(parse_endpoint, request.daemons))
        what = "the daemon"
        cure = "start `rendezvousd --secure` there, and give a name that all hosts know"
    else:
        client = os.environ.get("SSH_CONNECTION", "").partition(" ")[0]
        addresses = [client, request.address] if client in request.addresses else [request.address]
        endpoints = [Endpoint(address, request.port) for address in addresses]
        what = "the daemon of this command"
        cure = "give this machine's address with --local-addr, and an open port with --master-port"
    why = ""
    for endpoint in endpoints:
        try:
            socket.create_connection((endpoint.host, endpoint.port), CONNECT_S).close()
        except OSError as error:
            why = f"{endpoint}: {error.strerror or 'no answer'}"
        else:
            return Fitness("ready", host=replace(host, address=endpoint.host))
    return Fitness("cut off", f"cannot reach {what} at {why}; {cure}", host) if why else Fitness("ready", host=host)
