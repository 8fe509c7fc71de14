"""The commands of rdzvctl and their options."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

from rdzv.net.arbiters import parse_place
from rdzv.net.endpoints import ENDPOINT_VARIABLES
from rdzv.operator.failures import CtlError, ExitCode
from rendezvousd.common.calls import PROFILE_MAX_S
from rendezvousd.common.command_line import ArgumentParser, closest
from rendezvousd.common.manual import page_path
from rendezvousd.common.values import parse_duration

_Add = Callable[..., argparse.ArgumentParser]  # `_add` without its first argument

DEFAULT_ENDPOINT = "localhost"
DRAIN_GRACE_S = 300.0
JOB_STATES = ("waiting", "running", "succeeded", "failed", "closed", "drained", "not-served")
FORMATS = ("table", "wide", "json", "yaml", "name")
NO_NAMES = ("table", "json", "yaml")
GOALS = ("running", "succeeded", "failed")

EPILOG = """\
examples:
  rdzvctl why myjob                       why does it not train, and what to do
  rdzvctl events myjob --since=10min      what happened to it
  rdzvctl wait myjob --for=succeeded      for scripts

exit codes:
  0  done        1  failed       2  wrong usage
  3  not found   4  timed out    5  no daemon serves

The manual is {manual}
"""

# Functions for completion: they ask the daemon for names.
_NAMES = "rdzvctl {} -o name 2>/dev/null"
PREAMBLE = {
    "bash": f"""
_rdzvctl_jobs() {{ compgen -W "$({_NAMES.format("jobs")})" -- "$1"; }}
_rdzvctl_nodes() {{ compgen -W "$({_NAMES.format("nodes")})" -- "$1"; }}
""",
    "zsh": f"""
_rdzvctl_jobs() {{ compadd -- $({_NAMES.format("jobs")}) }}
_rdzvctl_nodes() {{ compadd -- $({_NAMES.format("nodes")}) }}
""",
}
JOBS = {"bash": "_rdzvctl_jobs", "zsh": "_rdzvctl_jobs"}
NODES = {"bash": "_rdzvctl_nodes", "zsh": "_rdzvctl_nodes"}


class _Parser(ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise CtlError(ExitCode.USAGE, f"{message}; see {self.prog} --help")

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        """Name the command that was probably meant."""
        if isinstance(action, argparse._SubParsersAction) and value not in action.choices:
            close = closest(value, action.choices)
            meant = f"did you mean {close}?" if close else f"expected {', '.join(action.choices)}"
            raise CtlError(ExitCode.USAGE, f"unknown command {value!r}: {meant}")
        super()._check_value(action, value)


class _PrintCompletion(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, _: object, shell: Any, __: object = None) -> None:
        import shtab

        sys.stdout.write(shtab.complete(parser, shell, preamble=PREAMBLE[shell]) + "\n")
        parser.exit()


def parse(argv: Sequence[str], environ: Mapping[str, str]) -> argparse.Namespace:
    """Return the options. Raises CtlError, and SystemExit for --help, --version and --print-completion."""
    given = parser().parse_args(argv)
    source, text = "--endpoint", getattr(given, "endpoint", "")
    for variable in ENDPOINT_VARIABLES:
        if not text:
            source, text = variable, environ.get(variable, "")
    given.has_endpoint = bool(text)
    try:
        given.endpoints = parse_place(text or DEFAULT_ENDPOINT)
    except ValueError as error:
        raise CtlError(ExitCode.USAGE, f"{source}: {error}") from None
    given.format = getattr(given, "format", "table")
    return given


def parser() -> argparse.ArgumentParser:
    """Return the parser with all commands."""
    top = _Parser(
        prog="rdzvctl",
        description="Show and control the jobs of rendezvousd.",
        epilog=EPILOG.format(manual=page_path("reference/rdzvctl.md")),
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
        parents=[_common()],
    )
    top.add_version()
    top.add_argument(
        "--print-completion", action=_PrintCompletion, choices=("bash", "zsh"), help="print a script for the shell"
    )
    commands = top.add_subparsers(dest="command", metavar="COMMAND", required=True, parser_class=_Parser)
    for add_group in (_add_views, _add_waits, _add_changes, _add_tokens, _add_files, _add_rescues):
        add_group(partial(_add, commands))
    return top


def _common() -> argparse.ArgumentParser:
    common = _Parser(add_help=False, argument_default=argparse.SUPPRESS)
    common.add_argument(
        "--endpoint",
        metavar="HOST[:PORT],...",
        help="daemons, etcd://... or file://...; the daemon that leads is used (localhost:29400, or your job's)",
    )
    return common


def _add(commands: Any, name: str, run: str, text: str, *, formats: Sequence[str] = FORMATS) -> argparse.ArgumentParser:
    """Add a command. `run` names its module and function in this package, which `rdzv.ctl` imports when it is used."""
    command: argparse.ArgumentParser = commands.add_parser(
        name, help=text, description=f"{text[0].upper()}{text[1:]}.", parents=[_common()], allow_abbrev=False
    )
    command.set_defaults(run=run)
    if formats:
        text = "format (table)" + ("; wide has more columns" if "wide" in formats else "")
        command.add_argument("-o", dest="format", choices=formats, default="table", help=text)
    return command


def _job(command: argparse.ArgumentParser, *, needed: bool = False) -> None:
    text = "id of the job" + ("" if needed else "; not needed if there is only one")
    _complete(command.add_argument("job", metavar="JOB", nargs=None if needed else "?", help=text), JOBS)


def _complete(argument: argparse.Action, names: Mapping[str, str]) -> None:
    argument.complete = names  # type: ignore[attr-defined]  # shtab reads it


def _add_views(add: _Add) -> None:
    jobs = add("jobs", "job_list.jobs", "list the jobs; with any filter, also those that have ended earlier")
    jobs.add_argument(
        "--all", "-a", action="store_true", help="also the ended jobs, from the daemon and from your records"
    )
    jobs.add_argument("--state", action="append", choices=JOB_STATES, help="only this state; may be repeated")
    jobs.add_argument("--name", metavar="PATTERN", help="only the ids that match, such as 'sweep-*'")
    text = "only jobs that go on, or have ended in the last 90s, 10min, 2h, ..."
    jobs.add_argument("--since", metavar="TIME", type=_duration, help=text)
    _job(add("status", "show.status", "show a job with its nodes"))
    nodes = add("nodes", "show.nodes", "list the nodes of a job, or of all jobs")
    _complete(nodes.add_argument("job", metavar="JOB", nargs="?", help="id of the job (all)"), JOBS)
    why = add("why", "show.why", "explain the state of a job or a node, and what to do", formats=NO_NAMES)
    text = "id of a job, or name of a node; without one, the job in trouble or the newest one"
    _complete(why.add_argument("job", metavar="JOB|NODE", nargs="?", help=text), JOBS)
    _job(add("goodput", "show.goodput", "show where the time of a job has gone", formats=NO_NAMES))
    text = "show where the last restart has spent its time, and what is not preloaded"
    _job(add("startup", "startup.startup", text, formats=NO_NAMES))
    text = "show the script, the versions and the variables of the nodes of a job"
    _job(add("describe", "describe.describe", text, formats=NO_NAMES))
    stacks = add("stacks", "stacks.stacks", "show what the workers of a job do at this moment", formats=())
    _job(stacks)
    stacks.add_argument("rank", metavar="RANK", nargs="?", type=int, help="only this rank")
    text = "sample the workers of a running job and their loaders, and show where the time goes"
    profile = add("profile", "profile.profile", text, formats=(*NO_NAMES, "folded"))
    _job(profile)
    profile.add_argument("--seconds", metavar="N", type=_seconds, default=10, help="sample for this many seconds (10)")
    logs = add("logs", "logs.logs", "show the last lines of the workers, also of the round before", formats=())
    _job(logs)
    logs.add_argument("--rank", metavar="RANK", type=_rank, help="only this rank, with more lines (all)")
    logs.add_argument("--follow", "-f", action="store_true", help="print new lines until the job ends")
    add("daemon", "show.daemon", "show the daemons and the health of their backend")


def _add_files(add: _Add) -> None:
    store = add("store", "job_store.store", "list, read or change the store of a job")
    _job(store, needed=True)
    store.add_argument("action", choices=("ls", "get", "set", "rm"), help="list, read, write or remove")
    store.add_argument("key", metavar="KEY", nargs="?", help="for ls: list only the keys that begin with this")
    store.add_argument("value", metavar="VALUE", nargs="?", help="for set; -: read it from the input")
    diagnose = add("diagnose", "archive.diagnose", "write a file for a bug report, without secrets", formats=())
    _job(diagnose)
    diagnose.add_argument("-o", dest="file", metavar="FILE.tar.gz", help="the file (JOB.tar.gz)")


def _add_rescues(add: _Add) -> None:
    rescues = add(
        "rescues", "commands.show", "list, export or remove the saved steps of --rescue; needs no daemon", formats=()
    )
    rescues.set_defaults(place=".")
    add = partial(_add, rescues.add_subparsers(dest="action", metavar="ACTION", parser_class=_Parser))
    show = add("list", "commands.show", "list the saved steps in a folder or a bucket", formats=(*NO_NAMES, "name"))
    text = "a job's working directory, output folder or --rescue-dir (the working directory)"
    show.add_argument("place", metavar="PLACE", nargs="?", default=".", help=text)
    export = add("export", "commands.export", "write the weights of a saved step as safetensors", formats=())
    remove = add("remove", "commands.remove", "remove the saved steps of a run that no longer trains", formats=())
    for command in (export, remove):
        command.add_argument("path", metavar="PATH", help="the value of its --rescue-from")
    export.add_argument("out", metavar="OUT", help="a new folder, or a new file that ends with .safetensors")
    text = "write one file for torch.load instead, with the state of each model and optimizer, and the step"
    export.add_argument("--optimizer", action="store_true", help=text)
    remove.add_argument("--yes", "-y", action="store_true", help="do not ask")


def _add_waits(add: _Add) -> None:
    events = add("events", "follow.events", "show what happened to a job, or to all jobs", formats=NO_NAMES)
    _complete(events.add_argument("job", metavar="JOB", nargs="?", help="id of the job (all)"), JOBS)
    events.add_argument("--follow", "-f", action="store_true", help="print new events as they happen")
    events.add_argument("--since", metavar="TIME", type=_duration, help="only the last 90s, 10min, 2h, ...")
    _job(add("watch", "follow.watch", "show a job on the full screen until Ctrl-C", formats=()))
    wait = add("wait", "follow.wait", "wait for a state of a job", formats=())
    _job(wait)
    wait.add_argument(
        "--for",
        dest="goal",
        metavar="running|succeeded|failed|round=N",
        type=_goal,
        default=("running", 0),
        help="the state to wait for (running)",
    )
    wait.add_argument("--timeout", metavar="TIME", type=_duration, help="give up after this time (no limit)")


def _add_changes(add: _Add) -> None:
    restart = add(
        "restart", "steer.restart", "stop all workers of a job and start them again; uses no restart", formats=()
    )
    save = add("save", "steer.save", "let a trainer save a checkpoint now, and print its path", formats=())
    text = "then end the job, as a drain of all its nodes does; other scripts wait for their next checkpoint"
    save.add_argument("--stop", action="store_true", help=text)
    close = add("close", "steer.close", "end a job on all its nodes", formats=())
    close.add_argument("--success", action="store_true", help="the nodes exit with 0")
    remove = add("remove", "steer.remove", "remove a node from its job; its launcher exits", formats=())
    drain = add("drain", "steer.remove", "take a node out of its job; its launcher exits with 93", formats=())
    for command in (remove, drain):
        _complete(command.add_argument("node", metavar="NODE", help="name of the node"), NODES)
        _complete(command.add_argument("--job", metavar="JOB", help="its job, if several have such a node"), JOBS)
    scale = add("scale", "steer.scale", "change the number of nodes of a job", formats=())
    for command, default in ((restart, 0.0), (drain, DRAIN_GRACE_S), (scale, 0.0)):
        text = f"how long to wait for a checkpoint, or for workers that call rdzv.should_stop() ({default:g})"
        command.add_argument("--grace", metavar="TIME", type=_duration, default=default, help=text)
    option = add("set", "steer.set_option", "change an option of a job while it runs", formats=())
    for command in (restart, save, close, scale, option):
        _job(command, needed=True)
    text = "as --nnodes; too many nodes become spares; ends a --target"
    scale.add_argument("nodes", metavar="N|MIN:MAX", nargs="?", type=_nodes, help=text)
    text = "number of nodes within --nnodes; the job grows when all of them are there, with one restart of its workers"
    scale.add_argument("--target", metavar="N", type=_target, help=text)
    text = "max_restarts=N: worker failures that the job survives, with those used; same_training=0: as in --rdzv-conf"
    option.add_argument("setting", metavar="NAME=VALUE", type=_setting, help=text)
    cordon = add("cordon", "steer.cordon", "refuse new launchers on a host, or list such hosts", formats=())
    cordon.add_argument("host", metavar="HOST", nargs="?", help="host name, as in the output of hostname")
    cordon.add_argument("--reason", metavar="TEXT", default="", help="shown to the launchers")
    uncordon = add("uncordon", "steer.cordon", "accept launchers on a host again", formats=())
    uncordon.add_argument("host", metavar="HOST", help="host name, as `rdzvctl cordon` lists it")
    for command in (restart, save, close, remove, drain, scale, option):
        command.add_argument("--reason", metavar="TEXT", default="", help="shown to the nodes and in the events")
        command.add_argument("--yes", "-y", action="store_true", help="do not ask")


def _add_tokens(add: _Add) -> None:
    token = add("token", "tokens.token", "create, list or revoke tokens in a file of a daemon on this host", formats=())
    token.add_argument("action", choices=("create", "list", "revoke"), help="what to do")
    token.add_argument("name", metavar="NAME", nargs="?", help="name of the token")
    token.add_argument("--roles", default="node", metavar="ROLE,...", help="node, operator, reader (node)")
    token.add_argument("--jobs", default="*", metavar="PATTERN", help="run ids that it is for (*)")
    token.add_argument("--file", metavar="FILE", help="the daemon's --token-file (that of --secure)")


def _nodes(text: str) -> tuple[int, int]:
    least, colon, most = text.partition(":")
    if least.isdecimal() and (most.isdecimal() or not colon) and 1 <= int(least) <= int(most or least):
        return int(least), int(most or least)
    raise argparse.ArgumentTypeError(f"'{text}': expected N or MIN:MAX, at least 1")


def _target(text: str) -> int:
    if text.isdecimal() and int(text) > 0:
        return int(text)
    raise argparse.ArgumentTypeError(f"'{text}': expected a number of nodes, at least 1")


def _setting(text: str) -> tuple[str, int]:
    name, _, number = text.partition("=")
    if (name == "max_restarts" and number.isdecimal()) or (name == "same_training" and number in ("0", "1")):
        return name, int(number)
    raise argparse.ArgumentTypeError(f"'{text}': expected max_restarts=N, same_training=0 or same_training=1")


def _rank(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise argparse.ArgumentTypeError(f"expected a rank, such as 0, not {text!r}")
    return int(text)


def _seconds(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 10 and 1 <= int(text) <= PROFILE_MAX_S):
        raise argparse.ArgumentTypeError(f"expected 1 to {PROFILE_MAX_S} seconds, not {text!r}")
    return int(text)


def _duration(text: str) -> float:
    try:
        return parse_duration(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _goal(text: str) -> tuple[str, int]:
    name, _, number = text.partition("=")
    if name in GOALS and not number:
        return name, 0
    if name == "round" and number.isdecimal() and int(number) > 0:
        return name, int(number)
    raise argparse.ArgumentTypeError(f"'{text}': expected {', '.join(GOALS)} or round=N")
