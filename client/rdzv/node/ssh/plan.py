"""Derive from the command line what each host has to run."""

from __future__ import annotations

import os
import secrets
import sys
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace

from rdzv.net import credentials
from rdzv.net.arbiters import format_place
from rdzv.net.endpoints import is_loopback
from rdzv.node.cli import services
from rdzv.node.cli.arguments import CommandLine, UsageError
from rdzv.node.cli.command import EntryPoint, working_directory
from rdzv.node.cli.option_table import ARGUMENTS
from rdzv.node.cli.options import Options, check_alone
from rdzv.node.cli.rendezvous import with_place
from rdzv.node.cli.values import as_name, as_nnodes
from rdzv.node.cli.variables import GPUS, ForwardedVariables, select
from rdzv.node.output.stdio import PREFIX_TEMPLATE
from rdzv.node.ssh.hosts import SshHost, parse_file, parse_list
from rdzv.node.ssh.protocol import CommandJob
from rendezvousd.common.text import listed
from rendezvousd.common.text_files import read_text
from rendezvousd.common.values import whole

# Options that the command itself uses.
_OF_COMMAND = ("hosts", "hostfile", "env", "master_port", "local_addr", "log_time", "exit_codes", "outcome_file")
_REFUSED = {
    "standalone": "chooses where the nodes meet",
    "master_addr": "chooses where the nodes meet",
    "node_rank": "assigns the ranks in the order of the hosts",
    "node_name": "names each node after its host",
    "wrap": "runs a script or a module",
}
_NEEDS_ENDPOINT = "runs its own daemon; give --rdzv-endpoint too, or leave it out"
_DEEPSPEED_ENV = ".deepspeed_env"


@dataclass(frozen=True, slots=True, kw_only=True)
class NodePlan:
    name: str
    destination: str  # for ssh
    argv: tuple[str, ...]  # of its launcher, without the rank and the endpoint of the command's daemon
    imposed: Mapping[str, str]  # variables that replace those of its login


@dataclass(frozen=True, slots=True, kw_only=True)
class SshPlan:
    options: Options  # only those that need no host to be read
    job: CommandJob
    is_named: bool  # the user has chosen its run id
    nodes: tuple[NodePlan, ...]
    folder: str
    variables: ForwardedVariables
    programs: str  # see TetherTask
    port: int  # of the command's daemon; 0: any
    daemons: tuple[str, ...]  # see TetherTask
    warnings: tuple[str, ...]

    @property
    def outlives_command(self) -> bool:
        return bool(self.job.place)

    @property
    def claim(self) -> str:
        """See TetherTask."""
        return self.job.run_id if self.is_named else f"{self.job.digest} {self.folder}"


def make_plan(line: CommandLine, environ: Mapping[str, str], *, is_data: bool = False) -> SshPlan:
    """`is_data`: stdout gets no prefix by default. Raises UsageError."""
    hosts = _hosts(line)
    _refuse_others(line)
    check_alone(line, environ)
    if not (folder := working_directory()):
        raise UsageError("the working directory was removed, so the hosts cannot enter it")
    options = _options(line, len(hosts), environ)
    variables = select(environ, line.text("env").split(","))
    names = _names(hosts)
    # A launcher must not take the place of a standing daemon that is down.
    is_hosted = any(endpoint.host in names and not is_loopback(endpoint.host) for endpoint in options.endpoints)
    may_host = is_hosted or options.arbiter is not None or "host_daemon" in line.given
    job = _identity(options, folder)
    shared = {**variables.imposed, **_own_variables(line, options, job, environ)}
    nodes = []
    for host, host_name in zip(hosts, names, strict=True):
        name = f"{host_name}-{options.service}" if options.service else host_name  # the host may train too
        defaults = {"node_name": name}
        if not options.service:
            defaults["nnodes"] = f"{options.min_nodes}:{options.max_nodes}"
        if not may_host:
            defaults["host_daemon"] = "never"
        if host.slots and not options.service:
            defaults["nproc_per_node"] = str(host.slots)
        if not environ.get(PREFIX_TEMPLATE) and not is_data:  # a launcher's own stdout is a pipe in any case
            defaults["log_line_prefix_template"] = f"[{name}:${{rank}}] "
        words = [f"--{ARGUMENTS[dest].name}={text}" for dest, text in defaults.items() if dest not in line.given]
        imposed = {**shared, GPUS: host.gpus} if host.gpus else shared
        nodes.append(NodePlan(name=name, destination=host.destination, argv=(*words, *_typed(line)), imposed=imposed))
    programs = os.path.dirname(sys.executable)
    return SshPlan(
        options=options,
        job=job,
        is_named=bool(line.text("rdzv_id")),
        nodes=tuple(nodes),
        folder=folder,
        variables=variables,
        programs=programs if programs in environ.get("PATH", "").split(os.pathsep) else "",
        port=line.take("master_port", 0, whole(0, 65535)),
        daemons=() if may_host else tuple(map(str, options.endpoints)),
        warnings=_warnings(line, hosts, environ),
    )


def _options(line: CommandLine, hosts: int, environ: Mapping[str, str]) -> Options:
    service, needs = services.read(line)
    least, most = (hosts, hosts) if service else line.take("nnodes", (hosts, hosts), as_nnodes)
    if least > hosts:
        line.given["nnodes"].refuse(f"more nodes than hosts ({hosts}); give more hosts, or leave it out")
    options = Options(
        **line.fields(),
        training_script=line.script,
        training_script_args=line.script_args,
        min_nodes=least,
        max_nodes=most,
        entry_words=EntryPoint("module" if line.flag("module") else "script", line.script, line.script_args).words,
        run_id=line.take("rdzv_id", "", as_name) or f"ssh-{secrets.token_hex(3)}",
    )
    options = replace(
        options, service=service, needs=needs, module=line.flag("module"), no_python=line.flag("no_python")
    )
    if not line.text("rdzv_endpoint"):
        return options
    given = line.given["rdzv_endpoint"]
    if not line.text("rdzv_id"):
        given.refuse("the job outlives this command, so it needs a name: add --rdzv-id=NAME")
    options = with_place(options, line, environ, [])
    if not options.endpoints and options.arbiter is None:
        given.refuse("expected a daemon or a shared folder; leave it out, and this command runs the daemon")
    return options


def _identity(options: Options, folder: str) -> CommandJob:
    place = format_place(options.arbiter or options.endpoints)
    name = options.training_script
    is_file = not options.module and not options.no_python
    entry = EntryPoint(
        "module" if options.module else "script" if is_file else "program", name, options.training_script_args
    )
    return CommandJob(
        run_id=options.run_id,
        key=options.run_id if place else f"ssh-{secrets.token_hex(8)}",
        place=place,
        script=os.path.normpath(os.path.join(folder, name)) if is_file else name,
        digest=entry.lineage("", folder if is_file else ""),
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
    refused = {dest: f"{why}; leave it out" for dest, why in _REFUSED.items()}
    if line.text("rdzv_endpoint"):
        why = "runs no daemon if it has an endpoint; leave it out"
        refused |= dict.fromkeys(("master_port", "local_addr"), why)
        trials = ("self_test", "rehearse", "rehearse_resume")
        refused |= dict.fromkeys(trials, "would leave it running at the endpoint; leave that out")
    else:
        refused |= dict.fromkeys(("host_daemon", "service", "needs"), _NEEDS_ENDPOINT)
    for dest, why in refused.items():
        if dest in line.given:
            raise UsageError(f"{line.given[dest].source} cannot be given with {option}, which {why}")
    conf = line.fields().get("rdzv_conf")
    if conf is not None and conf.is_host is not None:
        raise UsageError(f"--rdzv-conf: is_host cannot be given with {option}, whose hosts all get it; leave it out")
    if conf is not None and conf.credentials and not line.text("rdzv_endpoint"):
        key = next(iter(conf.credentials))
        raise UsageError(f"--rdzv-conf: {key} cannot be given with {option}, which {_NEEDS_ENDPOINT}")


def _names(hosts: list[SshHost]) -> list[str]:
    """Return the name of each node: its host, with the user only if that distinguishes it."""
    names = [host.destination.rpartition("@")[2] for host in hosts]
    counts = Counter(names)
    return [name if counts[name] == 1 else host.destination for name, host in zip(names, hosts, strict=True)]


def _typed(line: CommandLine) -> list[str]:
    """Return the options of the user's command line, and the script with its arguments."""
    words = []
    for dest, given in line.given.items():
        option = ARGUMENTS[dest]
        if dest in (*_OF_COMMAND, "rdzv_conf") or given.source == option.environment:
            continue
        if option.value is not None:
            words.append(f"--{option.name}={given.text}")
        elif line.flag(dest):
            words.append(f"--{option.name}")
    return words if line.flag("self_test") else [*words, "--", line.script, *line.script_args]


def _own_variables(line: CommandLine, options: Options, job: CommandJob, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that are settings of the launchers. Options from PET_ variables stay variables, because all
    users can read a command line."""
    passed = {ARGUMENTS[dest].environment: given for dest, given in line.given.items() if dest not in _OF_COMMAND}
    found = {name: given.text for name, given in passed.items() if given.source == name}
    conf = [line.text("rdzv_conf")]
    if job.place:
        found |= {name: os.path.abspath(environ[name]) for name in credentials.CONF.values() if environ.get(name)}
    elif not options.rdzv_conf.submission:  # with it, launchers continue the job even if all before them have left
        conf.append(f"submission={job.key}")
    return {**found, ARGUMENTS["rdzv_conf"].environment: ",".join(filter(None, conf))}


def _warnings(line: CommandLine, hosts: list[SshHost], environ: Mapping[str, str]) -> tuple[str, ...]:
    found = []
    nproc = line.text("nproc_per_node")
    if nproc and any(host.slots and str(host.slots) != nproc for host in hosts):
        found.append(f"the slots of the host file have no effect: --nproc-per-node={nproc} is given")
    if unread := list(dict.fromkeys(f"{key}=" for host in hosts for key in host.unread)):
        advice = "; set ports and users in ~/.ssh/config" if {"port=", "user=", "username="} & {*unread} else ""
        found.append(f"these keys of the host file have no effect: {listed(unread)}{advice}")
    if credentials.has_certificates(environ) and not line.text("rdzv_endpoint"):
        found.append("your certificates have no effect: the daemon of this command makes its own")
    name = environ.get("DS_ENV_FILE") or _DEEPSPEED_ENV
    paths = dict.fromkeys(os.path.abspath(os.path.join(folder, name)) for folder in (".", environ.get("HOME", ".")))
    found += [f"{path} is not read: export its variables instead" for path in paths if os.path.isfile(path)]
    return tuple(found)
