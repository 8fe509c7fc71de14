"""The command line of a launcher that takes the place of torch's or DeepSpeed's: their options, and then ours."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

from rdzv.node.cli.arguments import GivenText
from rdzv.node.cli.option_table import ARGUMENTS
from rdzv.node.cli.rdzv_conf import split_pairs
from rdzv.node.cli.rendezvous import MASTER
from rdzv.node.cli.values import quoting

# One of our options also removes these of theirs, which would contradict it or cause a warning.
_SUPERSEDES = {
    "rdzv_endpoint": ("master_addr", "master_port", "rdzv_backend"),
    "master_addr": ("rdzv_endpoint",),
    "nnodes": ("standalone",),
    "standalone": ("rdzv_endpoint", "master_addr", "master_port"),
}
# These have no effect on a script under torch's launcher. `start_method` would have one here.
_TORCH_UNUSED = ("start_method", "monitor_interval")
_DEEPSPEED_SAME = ("nnodes", "nproc_per_node", "node_rank", "master_addr", "master_port", "module", "no_python")
_DEEPSPEED_KNOWN = (*_DEEPSPEED_SAME, "no_local_rank", "enable_each_rank_log", "log_level", "quiet")
_MACRO = re.compile(r"\$(?:\{local_rank\}|local_rank(?![A-Za-z0-9_]))")


@dataclass(frozen=True, slots=True, kw_only=True)
class ForeignLaunch:
    """What the other launcher was asked to do."""

    launcher: Literal["torch", "deepspeed"]
    values: Mapping[str, Any]  # of all its options, by dest
    defaults: Mapping[str, Any]
    python: str  # in which it runs
    script: str
    args: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Translation:
    options: Mapping[str, str]  # by dest; a flag has "1"
    script: str
    args: tuple[str, ...]
    notes: tuple[str, ...] = ()  # on options without effect

    @property
    def argv(self) -> list[str]:
        return [*self._words(), "--", self.script, *self.args]

    def __str__(self) -> str:
        """Return the command without the script's arguments, which may hold secrets."""
        return shlex.join(["rdzvrun", *self._words(), self.script]) + (" ..." if self.args else "")

    def _words(self) -> list[str]:
        flags = {dest for dest, argument in ARGUMENTS.items() if argument.value is None}
        return [_spelled(dest) + ("" if dest in flags else f"={text}") for dest, text in self.options.items()]


def translate(request: ForeignLaunch, ours: Mapping[str, str]) -> Translation:
    """Return the launch. Ours override theirs, because tools pass their defaults as if the user had given them. Raises
    UsageError."""
    theirs = _of_torch(request) if request.launcher == "torch" else _of_deepspeed(request)
    removed = {*ours, *(dest for given in ours for dest in _SUPERSEDES.get(given, ()))}
    options = {**{dest: text for dest, text in theirs.options.items() if dest not in removed}, **ours}
    if "rdzv_conf" in ours and "rdzv_conf" in theirs.options:
        texts = (GivenText(it["rdzv_conf"], "--rdzv-conf") for it in (theirs.options, ours))
        keys = {key: value for text in texts for key, value in text.read(quoting(split_pairs))}
        options["rdzv_conf"] = ",".join(f"{key}={value}" for key, value in keys.items())
    return Translation(options, theirs.script, theirs.args, theirs.notes)


def python_exec(request: ForeignLaunch, own_python: str, environ: Mapping[str, str]) -> str | None:
    """Return the value of PYTHON_EXEC with which workers run in the same Python as without --wrap. None: no change."""
    if environ.get("PYTHON_EXEC"):
        return None if request.launcher == "torch" else request.python  # DeepSpeed does not read it
    # A link in another folder is another virtual environment.
    theirs, own = ((os.path.dirname(path), os.path.realpath(path)) for path in (request.python, own_python))
    return None if theirs == own else request.python


def _of_torch(request: ForeignLaunch) -> Translation:
    values = request.values
    # A default must stay unspoken: ours may differ, as for the run id, or may come from a variable.
    options = {
        dest: _text(values[dest])
        for dest, default in request.defaults.items()
        if dest not in _TORCH_UNUSED and _text(values[dest]) not in ("", _text(default))
    }
    # In a static rendezvous of several nodes, these two defaults have a meaning that the nodes must agree on.
    if values.get("rdzv_backend") == "static" and str(values.get("nnodes")) not in ("1", "1:1"):
        options["node_rank"] = _text(values.get("node_rank") or 0)
        if not values.get("rdzv_endpoint"):
            options["master_port"] = _text(values.get("master_port") or MASTER.port)
    rank = () if values.get("use_env", True) else ("--local-rank=${local_rank}",)  # torch.distributed.launch
    return Translation(options, request.script, (*rank, *request.args))


def _of_deepspeed(request: ForeignLaunch) -> Translation:
    values = {dest: _text(value) for dest, value in request.values.items() if value not in ("None", -1)}
    values = {dest: text for dest, text in values.items() if text}
    options = {dest: values[dest] for dest in _DEEPSPEED_SAME if dest in values}
    if "enable_each_rank_log" in values:
        options.update(log_dir=values["enable_each_rank_log"], redirects="3")
    unused = [dest for dest, text in values.items() if dest not in _DEEPSPEED_KNOWN and text != "0"]
    rank = () if "no_local_rank" in values else ("--local_rank=${local_rank}",)
    args = (_MACRO.sub(r"$\g<0>", arg) for arg in request.args)  # DeepSpeed has no macros, so they stay text
    notes = tuple(f"--{dest} of DeepSpeed has no effect under --wrap" for dest in unused)
    return Translation(options, request.script, (*rank, *args), notes)


def _text(value: object) -> str:
    """Return a parsed value as the text of an option. Empty: it is not set."""
    if value is None or isinstance(value, bool):
        return "1" if value else ""
    return ",".join(map(str, value)) if isinstance(value, list) else str(value)


def _spelled(dest: str) -> str:
    return f"--{dest.replace('_', '-')}"
