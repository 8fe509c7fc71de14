"""docs/reference/options.md, the list of all options, from the parsers."""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator

from rdzv.node.cli import arguments
from rdzv.operator import command_line
from rendezvousd.config import load as config

HEAD = """# Options

<!-- Written by `make docs` from the programs themselves. -->

These are the options of the three programs. The value in parentheses at the end of a line is the default.
"""
RDZVRUN = """
## rdzvrun

Run a script on this node as part of a job: `rdzvrun [options] script.py [arguments of the script]`.
[rdzvrun.md](rdzvrun.md) has the details.

The variable `PET_NAME` sets the default of `--name`, for example `PET_NNODES`. All options may be written with
underscores, as in torchrun.
"""
RENDEZVOUSD = """
## rendezvousd

Serve rendezvous to the nodes: `rendezvousd [options]`. [daemon.md](../clusters/daemon.md) has the details.

The variable `RENDEZVOUSD_NAME` sets `--name`, for example `RENDEZVOUSD_LISTEN`. So does `name` in a TOML file that
`--config` names. `rendezvousd --help` and [rendezvousd.toml](../../deploy/rendezvousd.toml) also list the timeouts,
the limits and the options for etcd.
"""
RDZVCTL = """
## rdzvctl

Show and control jobs: `rdzvctl [options] COMMAND`. [rdzvctl.md](rdzvctl.md) has the details.
`rdzvctl COMMAND --help` explains each argument. Commands that show something take a format in `-o`.
Commands that change a job take `--reason` and `--yes`.
"""
LEFT_OUT = ("timing", "limits", "etcd")  # groups of the daemon
COMMON = {"--help", "--endpoint", "-o", "--reason", "--yes"}
# Where an option of rdzvrun is explained, if its line is not enough.
MORE = {
    "--rescue": "../rescue/overview.md",
    "--rehearse": "../rescue/rehearsal.md",
    "--rehearse-resume": "../frameworks/rehearse-a-resume.md",
    "--rescue-interval": "../rescue/snapshots.md#the-interval",
    "--rescue-write-interval": "../rescue/costs.md#storage",
    "--rescue-bandwidth": "../rescue/costs.md#network",
    "--host-daemon": "../clusters/endpoints.md",
    "--rdzv-conf": "rdzvrun.md#--rdzv-conf-keyvalue",
    "--rdzv-id": "rdzvrun.md#one-run-id-used-again",
    "--log-dir": "rdzvrun.md#log-files",
    "--console": "rdzvrun.md#the-console",
    "--hang-timeout": "../troubleshooting/hangs-and-alerts.md#hangs",
    "--exit-codes": "rdzvrun.md#exit-codes",
    "--isolate": "rdzvrun.md#processes-that-a-script-leaves",
    "--chaos": "rdzvrun.md#faults-on-purpose",
    "--drain-grace": "../clusters/spot-instances.md#the-deadline",
    "--no-progress-restarts": "../troubleshooting/crashes.md#a-failure-that-repeats",
    "--progress": "../troubleshooting/hangs-and-alerts.md#steps",
    "--on-daemon-loss": "../clusters/daemon-loss.md",
    "--start-method": "../concepts/fast-restarts.md",
    "--secure": "../get-started/first-cluster.md",
    "--token-file": "../clusters/tokens-and-tls.md",
    "--backend": "../clusters/daemon.md#when-the-daemon-dies",
    "--http": "../clusters/daemon.md#dashboard-and-metrics",
}


def page() -> str:
    """Return the content of docs/reference/options.md."""
    parts = [HEAD, RDZVRUN, *_tables(arguments.parser()), RENDEZVOUSD, *_tables(config.parser())]
    top = command_line.parser()
    return "".join([*parts, RDZVCTL, *_tables(top), *_command_table(top)])


def _command_table(top: argparse.ArgumentParser) -> Iterator[str]:
    """Yield a row for each command. The help of the command explains its arguments."""
    yield "\n| command | effect |\n| --- | --- |\n"
    for name, text, command in _commands(top):
        usage = [word for action in command._actions if not action.option_strings for word in _usage(action)]
        options = [
            f"[{' '.join(filter(None, (action.option_strings[0], '' if action.nargs == 0 else _value(action))))}]"
            for action in command._actions
            if action.option_strings and action.help != argparse.SUPPRESS and not COMMON & set(action.option_strings)
        ]
        anchor = re.sub(r"[^\w -]", "", " ".join(["rdzvctl", name, *usage]).lower()).replace(" ", "-")
        yield f'| <a id="{anchor}"></a>`{_cell(" ".join([name, *usage, *options]))}` | {_cell(text)} |\n'


def _commands(parser: argparse.ArgumentParser, before: str = "") -> Iterator[tuple[str, str, argparse.ArgumentParser]]:
    """Yield all commands that do something, with their help."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            texts = {choice.dest: choice.help or "" for choice in action._choices_actions}
            for name, command in action.choices.items():
                inner = list(_commands(command, f"{before}{name} "))
                yield from inner or [(f"{before}{name}", texts[name], command)]


def _usage(action: argparse.Action) -> Iterator[str]:
    yield f"[{_value(action)}]" if action.nargs in ("?", "*") else _value(action)


def _tables(parser: argparse.ArgumentParser) -> Iterator[str]:
    """Yield the tables of a parser. The first one has the arguments and options that are in no named group."""
    rows: dict[str, list[str]] = {"": []}
    for group in parser._action_groups:
        title = str(group.title)
        found = rows.setdefault("" if title in ("options", "positional arguments") else title, [])
        for action in group._group_actions:
            silent = action.help == argparse.SUPPRESS or set(action.option_strings) & {
                "--help",
                "--help-all",
                "-h",
                "--version",
            }
            if not silent and not isinstance(action, argparse._SubParsersAction):
                found.append(f"| {_spelling(action)} | {_meaning(action)} |\n")
    for title, lines in rows.items():
        if lines and title not in LEFT_OUT:
            yield f"\n### {title[0].upper()}{title[1:]}\n" if title else ""
            yield "\n| option | meaning |\n| --- | --- |\n"
            yield from lines


def _value(action: argparse.Action) -> str:
    return str(action.metavar or "|".join(map(str, action.choices or ())) or action.dest.upper())


def _spelling(action: argparse.Action) -> str:
    spellings = action.option_strings or [""]
    value = "" if action.nargs == 0 else _value(action)
    text = ", ".join(f"`{_cell(f'{flag} {value}'.strip())}`" for flag in spellings)
    return next((f"[{text}]({MORE[flag]})" for flag in spellings if flag in MORE), text)


def _meaning(action: argparse.Action) -> str:
    return _cell((action.help or "").replace(", see below", ""))


def _cell(text: str) -> str:
    return text.replace("%%", "%").replace("|", "\\|")
