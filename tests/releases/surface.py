"""The names that the manual and the three `--help` texts show, one fact on each line. It also runs on a release.

Each fact stays true when something is added, so the lines of a release must be a subset of today's. The files that the
manual gives as references count too: the .proto files and the schema of rdzvctl.
"""

from __future__ import annotations

import argparse
import ast
import json
import re
from functools import cache
from importlib import import_module
from pathlib import Path

import griffe

import rdzv
from rdzv.node.cli import arguments, rdzv_conf
from rdzv.operator import command_line
from rdzv.operator.failures import ExitCode
from rdzv.torchrun.parameters import OWN_KEYS
from rendezvousd.config import load
from rendezvousd.config.options import OPTIONS, WORKER_VARIABLES
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.http.metrics import Metrics
from rendezvousd.http.server import Pages
from rendezvousd.rpc.tokens import Tokens
from rendezvousd.v1 import rendezvous_pb2, store_pb2

ROOT = Path(rdzv.__file__).parents[2]
PARSERS = {"rendezvousd": load.parser(), "rdzvrun": arguments.parser(), "rdzvctl": command_line.parser()}
# The page on upgrades also names what a release no longer has.
PAGES = [ROOT / "README.md", *(page for page in (ROOT / "docs").rglob("*.md") if page.name != "upgrading.md")]
MANUAL = "".join([*map(Path.read_text, PAGES), *(parser.format_help() for parser in PARSERS.values())])
API_PAGE = (ROOT / "docs/reference/python-api.md").read_text()
WITHOUT_API = MANUAL.replace(API_PAGE, "")
# Most keys of --rdzv-conf are also common words, so they count only where the manual shows a key.
KEYS_SHOWN = " ".join(re.findall(r"(?<=`)\w+(?=[`=])|(?<=[=,])\w+(?==)|^ +\w+(?=  )", WITHOUT_API, re.MULTILINE))


def shows(text, name):
    word = re.escape(name)  # at the pattern's start, it makes the search many times faster
    return re.search(rf"{word}(?<![\w-]{word})(?![\w-])", text) is not None


@cache
def _package():
    return griffe.load("rdzv", search_paths=[ROOT / "client"], allow_inspection=False)


def python_api(is_kept):
    package = _package()
    callbacks = (f"integrations.{name}.RendezvousCallback" for name in ("lightning", "transformers"))
    for name in (*rdzv.__all__, "torchrun.register", "torchx.ddp", *callbacks):
        if is_kept(MANUAL, name.rpartition(".")[2]):
            yield from _object(f"python rdzv.{name}", package[name], is_kept)
    yield from _object("python SampledStep", package["api.samples.sampler.SampledStep"], is_kept)


def _object(path, it, is_kept):
    yield path
    if it.is_class:
        yield from (f"{path} is {base}" for base in it.bases if str(base).endswith(("Error", "Exception", "Store")))
        heading = re.escape(path.removeprefix("python "))
        section = "".join(re.findall(rf"^### {heading}\n.*?(?=^##?#? |\Z)", API_PAGE, re.MULTILINE | re.DOTALL))
        code = " ".join(re.findall(r"`[^`\n]+`|^#### .*", section, re.MULTILINE))
        for name, member in it.all_members.items():
            if is_kept(section, f"class {it.name}") if name == "__init__" else is_kept(code, name):
                yield from _object(f"{path}.{name}", member, is_kept)
    elif it.is_function:
        parameters = [each for each in it.parameters if each.name not in ("self", "cls")]
        yield f"{path} requires ({', '.join(each.name for each in parameters if each.required)})"
        for number, each in enumerate(parameters):
            if "variadic" in each.kind.value:
                yield f"{path} takes {each.kind.value}"
                continue
            if "positional" in each.kind.value:
                yield f"{path} takes {each.name} at {number}"
            if "keyword" in each.kind.value:
                yield f"{path} takes {each.name}="


def options(is_kept):
    for command, parser in PARSERS.items():
        yield from _parser(command, parser, is_kept)
    for option in OPTIONS:
        if is_kept(PARSERS["rendezvousd"].format_help(), option.flag):
            yield f"variable {option.variable}"
            if option.in_file:
                yield f"toml {option.name}"
    for it in arguments.ARGUMENTS.values():
        if is_kept(MANUAL, f"--{it.name.replace('_', '-')}"):
            yield from (f"option rdzvrun --{it.name}={word}" for word in (it.value or "").split("|") if word.islower())
            if it.variable:
                yield f"variable {it.environment}"
    of_torchrun = (set(rdzv_conf.known_keys()) - rdzv_conf.KEYS.keys()) | {"is_host"}
    yield from (f"rdzv-conf {key}" for key in rdzv_conf.known_keys() if key in of_torchrun or is_kept(KEYS_SHOWN, key))
    yield from (f"rdzv-conf of torchrun {key}" for key in OWN_KEYS if is_kept(KEYS_SHOWN, key))


def _parser(command, parser, is_kept):
    text = parser.format_help()
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, inner in action.choices.items():
                yield from _parser(f"{command} {name}", inner, is_kept)
            continue
        for name in action.option_strings or [f"argument {parser._get_positional_actions().index(action)}"]:
            # The manual promises torchrun's spelling with underscores for each option.
            if not action.option_strings or is_kept(text, name.replace("_", "-")):
                yield f"option {command} {name}"
                yield from (f"option {command} {name}={choice}" for choice in action.choices or ())


def variables(is_kept):
    source = "".join(it.read_text() for top in ("client", "rendezvousd/common") for it in (ROOT / top).rglob("*.py"))
    found = {*re.findall(r'"([A-Z]+(?:_[A-Z]+)+|RANK)"', source), *WORKER_VARIABLES}
    yield from (f"variable {name}" for name in found if is_kept(MANUAL, name))


def protocol():
    for file in (rendezvous_pb2.DESCRIPTOR, store_pb2.DESCRIPTOR):
        for service in file.services_by_name.values():
            yield from (f"route /{service.full_name}/{method.name}" for method in service.methods)
        for name, enum in file.enum_types_by_name.items():
            yield from (f"proto {name}.{value.name} = {value.number}" for value in enum.values)
        for name, message in file.message_types_by_name.items():
            for field in message.fields:
                repeated = field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED
                yield f"proto {name}.{field.name} = {field.number}, type {field.type}{', repeated' if repeated else ''}"


def http(is_kept):
    gate = LeaderGate()
    metrics = Metrics(gate, lambda: 0)
    for calls in (metrics.rpc, metrics.etcd):
        calls.observe("method", "OK", 0.0)
    metrics.count_refusal("UNAVAILABLE")
    for family in metrics._registry.collect():
        if family.name.startswith("rendezvousd") and any(is_kept(MANUAL, family.name + end) for end in ("", "_total")):
            yield f"metric {family.name} {family.type}"
            yield from (f"metric {family.name}{{{label}}}" for sample in family.samples for label in sample.labels)
    for route in Pages(gate, metrics, Tokens("")).app().router.routes():
        if is_kept(MANUAL, route.resource.canonical):
            yield f"route {route.method} {route.resource.canonical}"


def exit_codes(is_kept):
    codes = vars(import_module("rendezvousd.common.exit_codes")).values()
    yield from (f"exit rdzvrun {code}" for code in codes if type(code) is int and is_kept(MANUAL, str(code)))
    yield from (f"exit rdzvctl {code.value}" for code in ExitCode)


def json_output(is_kept):
    for name, it in json.loads((ROOT / "docs/rdzvctl.schema.json").read_text())["$defs"].items():
        yield from (f"json rdzvctl {name}.{key}" for key in (*it.get("properties", ()), *it.get("enum", ())))
    for what, module in (("event-log", "app/event_log.py"), ("log", "logging_setup.py")):
        tree = ast.parse((ROOT / "rendezvousd" / module).read_text())
        keys = (key for node in ast.walk(tree) if isinstance(node, ast.Dict) for key in node.keys)
        names = (key.value for key in keys if isinstance(key, ast.Constant))
        yield from (
            f"json {what} {name}" for name in names if is_kept(MANUAL, f'"{name}"') or is_kept(MANUAL, f"`{name}`")
        )


def surface(is_kept=lambda text, name: True):
    """Return all that the programs have. With `shows`, return only what their users are shown."""
    parts = (python_api, options, variables, http, exit_codes, json_output)
    return {*protocol(), *(fact for part in parts for fact in part(is_kept))}


def gone(released, today):
    """Return the facts of a release that are no longer true. A function or an object may require less than it did."""

    def required(line):
        path, _, names = line.partition(" requires ")
        return path, set(re.findall(r"\w+", names))

    now = dict(required(line) for line in today if " requires " in line)
    missing = ((line, *required(line)) for line in released - today)
    return sorted(line for line, path, names in missing if not (path in now and now[path] <= names))


if __name__ == "__main__":
    print(*sorted(surface(shows)), sep="\n")
