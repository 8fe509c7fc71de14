"""Derive from the command line what each host has to run."""

from __future__ import annotations

import os
import re
import secrets
import sys
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from rdzv.net import credentials
from rdzv.node.cli.arguments import CommandLine, UsageError
from rdzv.node.cli.command import working_directory
from rdzv.node.cli.option_table import ARGUMENTS
from rdzv.node.cli.options import Options, check_alone
from rdzv.node.cli.values import as_name, as_nnodes
from rdzv.node.output.stdio import PREFIX_TEMPLATE
from rdzv.node.ssh.hosts import SshHost, parse_file, parse_list
from rendezvousd.common.text_files import read_text
from rendezvousd.common.values import whole

_PASSED_ON = re.compile(r"NCCL_.*|GLOO_.*|TORCH.*|PYTHONPATH|PYTHON_EXEC")
# Options that the command itself uses.
_OF_COMMAND = ("hosts", "hostfile", "env", "master_port", "local_addr", "log_time", "exit_codes", "outcome_file")
_OWN_DAEMON = "runs its own daemon"
_REFUSED = {
    **dict.fromkeys(("standalone", "rdzv_endpoint", "master_addr", "host_daemon"), _OWN_DAEMON),
    "node_rank": "assigns the ranks in the order of the hosts",
    "node_name": "names each node after its host",
    "wrap": "runs a script or a module",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class NodePlan:
    name: str
    destination: str  # for ssh
    argv: tuple[str, ...]  # of its launcher, without the endpoint and the rank


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    options: Options  # only those that need no host to be read
    nodes: tuple[NodePlan, ...]
    folder: str
    variables: Mapping[str, str]
    programs: str  # see Request
    port: int  # of the daemon; 0: any
    has_distinct_prefixes: bool  # no line of a worker looks like one of its launcher
    warnings: tuple[str, ...]


def make_plan(line: CommandLine, environ: Mapping[str, str]) -> Plan:
    """Raises UsageError."""
    hosts = _hosts(line)
    _refuse_others(line)
    check_alone(line, environ)
    least, most = line.take("nnodes", (len(hosts), len(hosts)), as_nnodes)
    if least > len(hosts):
        line.given["nnodes"].refuse(f"more nodes than hosts ({len(hosts)}); give more hosts, or leave it out")
    if not (folder := working_directory()):
        raise UsageError("the working directory was removed, so the hosts cannot enter it")
    options = Options(
        **line.fields(),
        training_script=line.script,
        training_script_args=line.script_args,
        min_nodes=least,
        max_nodes=most,
        run_id=line.take("rdzv_id", "", as_name) or f"ssh-{secrets.token_hex(3)}",
    )
    template = options.log_line_prefix_template or environ.get(PREFIX_TEMPLATE, "")
    nodes = []
    for host, name in zip(hosts, _names(hosts), strict=True):
        defaults = [f"--nnodes={least}:{most}", f"--node-name={name}", "--host-daemon=never"]
        if host.slots:
            defaults.append(f"--nproc-per-node={host.slots}")
        if not template:  # a node with one worker would print no prefix
            defaults.append(f"--log-line-prefix-template=[{name}:${{rank}}] ")
        nodes.append(NodePlan(name=name, destination=host.destination, argv=(*defaults, *_given(line))))
    programs = os.path.dirname(sys.executable)
    return Plan(
        options=options,
        nodes=tuple(nodes),
        folder=folder,
        variables=_variables(line, environ),
        programs=programs if programs in environ.get("PATH", "").split(os.pathsep) else "",
        port=line.take("master_port", 0, whole(0, 65535)),
        has_distinct_prefixes=not re.match(r"\[\$\{?hostname\}?\] ", template),
        warnings=_warnings(line, hosts, environ),
    )


def _hosts(line: CommandLine) -> list[SshHost]:
    if "hosts" in line.given and "hostfile" in line.given:
        raise UsageError("--hosts and --hostfile exclude each other: give one of them")
    if "hosts" in line.given:
        return line.given["hosts"].read(parse_list)
    if "hostfile" not in line.given:
        raise UsageError("--env is for --hosts and --hostfile; without them, the workers get all variables")
    given = line.given["hostfile"]
    try:
        return given.read(lambda path: parse_file(read_text(path)))
    except OSError as error:
        given.refuse(str(error.strerror))


def _refuse_others(line: CommandLine) -> None:
    option = "--hosts" if "hosts" in line.given else "--hostfile"
    for dest, why in _REFUSED.items():
        if dest in line.given:
            raise UsageError(f"{line.given[dest].source} cannot be given with {option}, which {why}")
    conf = line.fields().get("rdzv_conf")
    if conf is not None and (conf.credentials or conf.is_host is not None):
        key = next(iter(conf.credentials), "is_host")
        raise UsageError(f"--rdzv-conf: {key} cannot be given with {option}, which {_OWN_DAEMON}")


def _names(hosts: list[SshHost]) -> list[str]:
    """Return the name of each node: its host, with the user only if that distinguishes it."""
    names = [host.destination.rpartition("@")[2] for host in hosts]
    counts = Counter(names)
    return [name if counts[name] == 1 else host.destination for name, host in zip(names, hosts, strict=True)]


def _given(line: CommandLine) -> list[str]:
    """Return the user's options, also those from PET_ variables, and the script with its arguments."""
    words = []
    for dest, given in line.given.items():
        option = ARGUMENTS[dest]
        if dest in _OF_COMMAND:
            continue
        if option.value is not None:
            words.append(f"--{option.name}={given.text}")
        elif line.flag(dest):
            words.append(f"--{option.name}")
    return words if line.flag("self_test") else [*words, "--", line.script, *line.script_args]


def _variables(line: CommandLine, environ: Mapping[str, str]) -> dict[str, str]:
    found = {name: value for name, value in environ.items() if _PASSED_ON.fullmatch(name)}
    for word in line.text("env").split(","):
        name, has_value, _ = word.strip().partition("=")
        if has_value:
            raise UsageError(f"--env takes names, because all users can read a command line: export {name} instead")
        if name and name not in environ:
            raise UsageError(f"--env={name}: this variable is not set; export it")
        if name:
            found[name] = environ[name]
    return found


def _warnings(line: CommandLine, hosts: list[SshHost], environ: Mapping[str, str]) -> tuple[str, ...]:
    found = []
    nproc = line.text("nproc_per_node")
    if nproc and any(host.slots and str(host.slots) != nproc for host in hosts):
        found.append(f"the slots of the host file have no effect: --nproc-per-node={nproc} is given")
    if "CUDA_VISIBLE_DEVICES" in environ and "CUDA_VISIBLE_DEVICES" not in line.text("env"):
        found.append("the hosts do not get CUDA_VISIBLE_DEVICES, unless you give --env=CUDA_VISIBLE_DEVICES")
    if credentials.uses_tls(environ):
        found.append("your certificates have no effect: the daemon of this command has a token, and no TLS")
    return tuple(found)
