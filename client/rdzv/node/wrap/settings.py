"""The options of `rdzvrun --wrap`, checked before the command starts."""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
from collections.abc import Mapping
from dataclasses import dataclass

from rdzv.node.cli.arguments import CommandLine, UsageError
from rdzv.node.cli.option_table import ARGUMENTS
from rdzv.node.cli.options import check_alone
from rdzv.node.cli.rdzv_conf import is_file_key, split_pairs
from rdzv.node.cli.rendezvous import is_file_store
from rdzv.node.cli.rescue_places import LATEST, is_url
from rdzv.node.wrap import link

ENDING = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
_FOR_WORKERS = (signal.SIGUSR1, signal.SIGUSR2)
_OF_SCRIPT = ("module", "no_python", "run_path", "self_test")


@dataclass(frozen=True, slots=True, kw_only=True)
class WrapSettings:
    """What each process of the command inherits, as JSON."""

    options: dict[str, str]  # ours, by dest
    python: str  # it has our package
    stop_signals: list[int]  # they make a node leave its job
    other_signals: list[int]  # they are forwarded too
    named_signals: list[int]  # by --signals-to-handle
    host: str  # see link.py for these three
    address: str
    secret: str
    ended_launches: str = ""  # a path on that host


def settings_of(line: CommandLine, environ: Mapping[str, str]) -> WrapSettings:
    """Return the settings for this command line. Raises UsageError."""
    _check(line, environ)
    drains = drain_signals(line)
    named = {signal.Signals[name] for name in line.fields().get("signals_to_handle", ())}
    stops = {*ENDING, *named}.difference(_FOR_WORKERS)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # as under nohup
        stops.discard(signal.SIGHUP)
    # The launcher reads the PET_ variables itself.
    options = {
        dest: _with_absolute_paths(dest, line)
        for dest, given in line.given.items()
        if given.source.startswith("--") and dest != "wrap"
    }
    return WrapSettings(
        options=options,
        python=sys.executable,
        stop_signals=sorted(stops | drains),
        named_signals=sorted(named),
        other_signals=sorted(set(_FOR_WORKERS) - drains),
        host=link.this_host(),
        address=f"rdzvrun-wrap-{os.urandom(8).hex()}",
        secret=os.urandom(16).hex(),
    )


def _with_absolute_paths(dest: str, line: CommandLine) -> str:
    """The command may change its directory before the launch."""
    text = line.given[dest].text
    if dest == "rdzv_conf":
        return ",".join(f"{key}={_in_conf(it) if is_file_key(key) else it}" for key, it in split_pairs(text))
    if dest == "rdzv_endpoint":
        is_path = is_file_store(text, dict(split_pairs(line.text("rdzv_conf"))))
    else:
        forms = (ARGUMENTS[dest].value or "").split("|")
        is_other_form = ("URL" in forms and is_url(text)) or (LATEST in forms and text == LATEST)
        is_path = bool(text) and forms[0] in ("DIR", "PATH") and not is_other_form
    return os.path.abspath(text) if is_path else text


def _in_conf(path: str) -> str:
    """No value of `--rdzv-conf` can have a comma."""
    absolute = os.path.abspath(path)
    return path if "," in absolute else absolute


def drain_signals(line: CommandLine) -> set[signal.Signals]:
    """Return the signals that --drain-signals names."""
    return {signal.Signals[name] for name in line.fields().get("drain_signals", ())}


def _check(line: CommandLine, environ: Mapping[str, str]) -> None:
    """Raises UsageError. Each launcher checks the rest, together with the other launcher's options."""
    for dest in _OF_SCRIPT:
        if dest in line.given and line.given[dest].source.startswith("--"):
            raise UsageError(f"{line.given[dest].source} and --wrap exclude each other: the command names the script")
    check_alone(line, environ)
    if shutil.which(line.script, path=environ.get("PATH")) is None:
        raise UsageError(f"--wrap {line.script}: {_why_not(line.script)}")


def _why_not(program: str) -> str:
    if os.path.isfile(program):
        return "not a program on PATH, nor the path of one; put its interpreter first, such as bash or python"
    if re.match(r"\w+=", program):
        return "no such program; set variables before rdzvrun"
    if " " in program:
        return "no such program; give the command without quotes around it, or use sh -c"
    return "no such program"
